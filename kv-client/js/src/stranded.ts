// Waits for the writes on a socket that the client has left. They can't be resent, and the socket may only be stalled.
// Reads, publishes and streams move to a new connection meanwhile.

import type { Call } from "./call.js";
import { discard, type Socket } from "./connection.js";
import type { Request } from "./requests.js";
import type { Timer } from "./time.js";
import type * as wire from "./wire.js";

const REVIEW_MS = 250;

export interface Owner {
  /** Whether a later write could be sent if this one were given up. */
  holdsUp(call: Call): boolean;
  answered(request: Request, answer: wire.Answer): void;
  lost(request: Request): void;
  closed(): void;
}

/** Closes the socket once no request is worth the wait. The returned function looks at that now. */
export function awaitStranded(socket: Socket, requests: Map<unknown, Request>, owner: Owner): () => void {
  let isSilent = true;
  let timer: Timer | undefined;

  // On a dead link, a write that used up its time would leave none to the writes behind it.
  const givesWay = (call: Call) => isSilent && call.elapsedMs() >= call.timeoutMs / 2 && owner.holdsUp(call);

  function review(): void {
    for (const [id, request] of requests) {
      if (socket.readyState !== 1 || request.calls.every((call) => call.isAbandoned || givesWay(call))) {
        requests.delete(id);
        owner.lost(request);
      }
    }

    clearTimeout(timer);
    if (requests.size > 0) {
      timer = setTimeout(review, REVIEW_MS);
    } else {
      discard(socket);
      owner.closed();
    }
  }

  socket.addEventListener("message", ({ data }) => {
    isSilent = false;
    try {
      const frame: wire.Frame = JSON.parse(data);
      const request = requests.get(frame.id);
      if (request) owner.answered(request, frame);
      requests.delete(frame.id);
    } catch {
      // The next review fails the writes.
      discard(socket);
    }
  });
  return review;
}
