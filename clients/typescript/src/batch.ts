import { type Duration, encodeText, escapeName, formatDuration } from "./encoding.js";
import { type ErrorJSON, parseError, reportRemainder, StarlingError } from "./errors.js";
import { checkConditions, checkOptions, type Conditions, type GetOptions, type PatchOptions, type WriteOptions } from "./options.js";
import { backoffDelay, sleep } from "./time.js";
import { allowsNewId, type Reply, type Transport } from "./transport.js";
import { encodePatch, type Entry, expandValue, type MergePatch, parseSibling, type Value, type ValueJSON } from "./values.js";

type Target = { bucket: string; key: string };
type Get = Target & { op: "get" };
type Change = Target & Conditions & { overwrite?: boolean } & ({ op: "put"; value: Value; ttl?: Duration } | { op: "delete" });
type Patch = Target & Pick<PatchOptions, "ifMatch" | "create"> & { op: "patch"; value: MergePatch };

/** One request of a batch. Unlike `Bucket.put`, a put without `context`, `ifMatch` or `overwrite` adds a sibling. */
export type BatchRequest = (Get & { context?: string }) | (Change & { context?: string; writeId?: string });

/** One request of an atomic batch. A "check" only tests its condition. */
export type AtomicRequest = Get | Change | Patch | (Target & Conditions & { op: "check" });

export type BatchOptions = Omit<GetOptions & WriteOptions, "context" | "writeId">;

/** The result of one request. Only reads have `siblings`. Reading a missing key is not an error. */
export interface BatchResult extends Entry {
  siblingCount: number;
  /** The types of the collections that a delete has left. Without `context` or `ifMatch`, the delete then fails with "wrong_kind". */
  holds?: string[];
  error?: StarlingError;
}

interface AnswerJSON {
  status: number;
  values?: ValueJSON[];
  context?: string;
  etag?: string;
  sibling_count?: number;
  holds?: string[];
  error?: ErrorJSON;
}

/** The state of one request across the rounds of a batch. */
class Slot {
  result?: BatchResult;
  writeId?: string;
  #inDoubt = false;

  constructor(readonly transport: Transport, readonly request: BatchRequest) {}

  /** Encodes the request. Its write ID is created only now, because the transport first has to learn the cluster's time. */
  toJSON(): object {
    if (this.request.op !== "get") this.writeId ??= this.request.writeId ?? this.transport.clock.createWriteId();
    return encodeRequest(this.request, this.writeId);
  }

  get needsId(): boolean {
    return this.request.op !== "get" && !this.writeId;
  }

  get hasCallersId(): boolean {
    return this.request.op !== "get" && Boolean(this.request.writeId);
  }

  /** Reports whether to send the request again. A refused ID is replaced if it is certain that no attempt was applied. */
  prepareRetry(): boolean {
    const error = this.result?.error;
    if (!error || !allowsNewId(error) || this.hasCallersId) return Boolean(error?.retryable);
    this.writeId = undefined;
    return true;
  }

  /** Records a result. `inDoubt` says that an earlier attempt of the whole round may have been applied. */
  record(result: BatchResult, inDoubt: boolean, attempts: number): void {
    this.result = result;
    if (!result.error) return;
    this.#inDoubt ||= inDoubt || result.error.outcome === "unknown";
    const outcome = this.request.op === "get" ? undefined : this.#inDoubt && !result.error.final ? "unknown" : "not_applied";
    Object.assign(result.error, { outcome, attempts, writeId: this.writeId, context: this.request.context });
  }
}

/** Sends a batch, and then sends again those of its requests that may succeed on a retry. */
export async function runBatch(transport: Transport, requests: BatchRequest[], options: BatchOptions): Promise<BatchResult[]> {
  checkOptions("a batch", options);
  for (const request of requests) checkOptions("a request in a batch", request);
  const slots = requests.map((request) => new Slot(transport, request));
  const { sloppy, monotonic, exact, signal } = options;
  let pending = slots;
  let waiting: Slot[] = [];
  let attempts = 0;
  let sent = 0;
  let sessionToken: string | undefined;
  while (pending.length > 0) {
    try {
      const reply = await transport.send({
        method: "POST", path: "/batch", isBulk: true, options, query: { sloppy, monotonic, exact }, sessionToken,
        write: pending.some((slot) => slot.request.op !== "get") ? "body" : undefined, json: { requests: pending },
        hasNewIds: !pending.some((slot) => slot.hasCallersId), sent: pending.every((slot) => slot.needsId) ? 0 : sent,
      });
      const results = parseResults(reply, pending.map((slot) => slot.request));
      attempts += reply.call.attempts;
      sent = Math.max(sent, reply.call.sent);
      sessionToken = reply.call.sessionToken;
      if (results.some(({ error }) => error?.status === 403)) transport.discardToken(reply.call.token);
      pending.forEach((slot, i) => slot.record(results[i], reply.call.inDoubt, attempts));
      for (const { error } of results) if (error) reply.call.noteRefusedId(error, transport.clock);
    } catch (cause) {
      if (attempts === 0 || !(cause instanceof StarlingError)) throw cause;
      // Throwing would hide the results of the requests that have succeeded.
      for (const slot of pending) {
        const error = new StarlingError(cause.code, cause.message, cause);
        slot.record({ key: slot.request.key, siblings: [], siblingCount: 0, error }, false, attempts + cause.attempts);
      }
      break;
    }
    if (attempts >= transport.attempts) break;
    waiting.push(...pending.filter((slot) => slot.prepareRetry()));
    // Writes that get new IDs have a round of their own, because the attempt number applies to a whole batch.
    const hasNewIds = waiting.some((slot) => slot.needsId);
    pending = waiting.filter((slot) => slot.needsId === hasNewIds);
    waiting = waiting.filter((slot) => slot.needsId !== hasNewIds);
    const error = pending[0]?.result?.error;
    if (error) {
      transport.onRetry(error);
      await sleep(backoffDelay(attempts), signal);
    }
  }
  return slots.flatMap((slot) => slot.result ?? []);
}

export async function runAtomic(transport: Transport, requests: AtomicRequest[], options: WriteOptions): Promise<Entry[]> {
  checkOptions("an atomic batch", options);
  for (const request of requests) checkOptions("a request in an atomic batch", request);
  if (requests.length === 0) return [];
  const reply = await transport.send({
    method: "POST", path: "/batch", isBulk: true, options, write: requests.some(({ op }) => op !== "get") ? "header" : undefined,
    json: { atomic: true, requests: requests.map((request) => encodeRequest(request)) },
    feature: requests.some(({ op }) => op === "patch") ? "patches in batches" : undefined,
  });
  return parseResults(reply, requests);
}

function encodeRequest(request: AtomicRequest & Conditions & { context?: string; overwrite?: boolean }, writeId?: string): object {
  checkConditions(request);
  const { op, bucket, key, context, overwrite, ifMatch, ifNoneMatch } = request;
  const common = {
    [op]: `${escapeName(bucket)}/${escapeName(key)}`,
    context: context || undefined, overwrite, if_match: ifMatch, if_none_match: ifNoneMatch, write_id: writeId,
  };
  if (request.op === "patch") return { ...common, value: encodeText(encodePatch(request.value)), create: request.create };
  if (request.op !== "put") return common;
  const { data, contentType, contentEncoding, meta } = expandValue(request.value);
  const ttl = formatDuration(request.ttl);
  return { ...common, value: encodeText(data), content_type: contentType, content_encoding: contentEncoding, meta, ttl };
}

function parseResults(reply: Reply, requests: AtomicRequest[]): BatchResult[] {
  const { answers } = reply.json<{ answers?: AnswerJSON[] }>("answers");
  if (answers?.length !== requests.length) throw reply.reject("does not have a result for each request");
  return answers.map(({ status, values = [], context, etag, sibling_count, holds, error }, i) => {
    const { op, key } = requests[i];
    const result = { key, siblings: values.map(parseSibling), context, etag, siblingCount: sibling_count ?? values.length };
    if (error && !(op === "get" && status === 404)) return { ...result, error: parseError(status, error, op !== "get") };
    const { context: sentContext, ifMatch } = requests[i] as Conditions & { context?: string };
    if (holds) return { ...result, holds, ...(!sentContext && !ifMatch && { error: reportRemainder(holds) }) };
    return op === "put" || op === "patch" ? { ...result, siblingCount: sibling_count ?? 1 } : result;
  });
}
