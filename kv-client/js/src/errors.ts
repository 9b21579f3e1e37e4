/** The category of a `KvError`. `Aborted` and `Closed` originate only in this client. Newer servers may add kinds. */
export type ErrorKind =
  | "Aborted"
  | "Closed"
  | "Conflict"
  | "Corrupt"
  | "Denied"
  | "DiskFull"
  | "Full"
  | "HistoryLost"
  | "Internal"
  | "Invalid"
  | "NotFound"
  | "Overloaded"
  | "SessionExpired"
  | "Timeout"
  | "Unavailable"
  | "Unsupported"
  | "WrongCluster";

/** An error from a call, a stream or the connection. */
export class KvError extends Error {
  override name = "KvError";
  readonly kind: ErrorKind;
  /** The outcome of the failed call. `NotApplied` means that the call had no effect and never will. */
  readonly outcome: "NotApplied" | "Unknown" = "NotApplied";
  /** For a `Conflict` other than a violated bound, the key's current revision, or 0 if the key does not exist. */
  declare current?: bigint;
  /** For a `Conflict` caused by an increment's `atLeast` or `atMost`, the counter's unchanged value. */
  declare counter?: bigint;
  /** The key that caused a transaction or an increment to fail. */
  declare key?: string;
  /** How long the server asks the client to wait before retrying, in milliseconds. */
  declare retryAfterMs?: number;

  constructor(kind: ErrorKind, message: string, options?: { cause?: unknown }) {
    super(message, options);
    this.kind = kind;
  }
}

/** The error for a write that may have taken effect, or may still do so. The write is applied at most once. */
export class OutcomeUnknown extends KvError {
  override name = "OutcomeUnknown";
  override readonly outcome = "Unknown";
}

/** Checks whether an error is transient, meaning that it usually clears without intervention. */
export function isTemporary(error: KvError): boolean {
  return ["Overloaded", "Timeout", "Unavailable"].includes(error.kind);
}

/** Checks whether an error can clear, possibly after an operator intervenes. Streams and scans retry these errors. */
export function mayPass(error: KvError): boolean {
  return isTemporary(error) || ["Corrupt", "DiskFull", "SessionExpired"].includes(error.kind);
}

/**
 * Builds the error for a write that may have reached the cluster. A `cause` that is not a `KvError` is treated as an
 * abort reason.
 */
export function unknownOutcome(cause: unknown): OutcomeUnknown {
  if (cause instanceof OutcomeUnknown) return cause;

  const { kind, message } = cause instanceof KvError ? cause : new KvError("Aborted", "the call was aborted");
  return new OutcomeUnknown(kind, `${message} (the write may have taken effect; read before you retry)`, { cause });
}
