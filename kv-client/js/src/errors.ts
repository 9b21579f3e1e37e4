/** The cause of a failure. `Aborted` and `Closed` arise only in this client. A newer server may add kinds. */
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

/** The failure of a call, a stream or a connection. */
export class KvError extends Error {
  override name = "KvError";
  readonly kind: ErrorKind;
  /** `NotApplied` means that the call took no effect, and never will. */
  readonly outcome: "NotApplied" | "Unknown" = "NotApplied";
  /** After a `Conflict`, the key's revision. It is 0 if the key is absent. */
  declare current?: bigint;
  /** The key at which a transaction failed. */
  declare key?: string;
  /** The pause that the server asks for. */
  declare retryAfterMs?: number;

  constructor(kind: ErrorKind, message: string, options?: { cause?: unknown }) {
    super(message, options);
    this.kind = kind;
  }
}

/** The write may have taken effect, or may still do so. It happens at most once. */
export class OutcomeUnknown extends KvError {
  override name = "OutcomeUnknown";
  override readonly outcome = "Unknown";
}

/** Whether the cause usually passes without anybody's help. */
export function isTemporary(error: KvError): boolean {
  return ["Overloaded", "Timeout", "Unavailable"].includes(error.kind);
}

/** Whether the cause may pass, if only with an operator's help. Streams and scans wait for that. */
export function mayPass(error: KvError): boolean {
  return isTemporary(error) || ["Corrupt", "DiskFull", "SessionExpired"].includes(error.kind);
}

/** The error of a write that may have reached the cluster. Any cause but a `KvError` is the reason of an abort. */
export function unknownOutcome(cause: unknown): OutcomeUnknown {
  if (cause instanceof OutcomeUnknown) return cause;

  const { kind, message } = cause instanceof KvError ? cause : new KvError("Aborted", "the call was aborted");
  return new OutcomeUnknown(kind, `${message} (the write may have taken effect; read before you repeat it)`, { cause });
}
