import { type Answer, RetryLog } from "./confirm.js";
import { formatDuration, formatQuery, parseDuration, type Query, toBytes } from "./encoding.js";
import { badRequest, convertNetworkError, explainRefusal, type Feature, parseError, readErrorBody, StarlingError } from "./errors.js";
import { FetchSender, type HttpResponse, type Observer, type ResponseHeaders, type Sender, trimSpaces } from "./http.js";
import { findNodeSender } from "./node/sender.js";
import type { ClientOptions, WriteOptions } from "./options.js";
import { type Endpoint, Pool, type Roster } from "./pool.js";
import { detectSizeLimit, isFragilePath, PATH_PROBES } from "./proxies.js";
import { type History, LARGE_BODY, type Monitor, Steering, type Traits } from "./steering.js";
import { backoffDelay, Clock, Deadline, Scope, type Signal, sleep } from "./time.js";
import { isDerived, Tokens } from "./tokens.js";

/** The cluster's default time limit for a request, and how much longer the client waits. */
const DEFAULT_TIMEOUT = 5000;
const GRACE = 5000;
/** The time limit for deleting a collection, which may be large. */
export const LONG_TIMEOUT = 60_000;
const ROSTER_TIMEOUT = 3000;
const SECOND_SAMPLE_TIMEOUT = 1000;
const MAX_RETRY_AFTER = 30_000;
const PATH_CHECK_INTERVAL = 60_000;
/** A large body gets extra time: as much as it needs at the nodes' minimum rate, but at most the lifetime of a write ID. */
const MIN_BYTES_PER_MILLISECOND = 8;
const MAX_UPLOAD_TIME = 120_000;
const SESSION = "x-starling-session";
export const CONTEXT = "x-starling-context";

const decoder = new TextDecoder();

// A browser silently resends a request if a reused connection breaks. The client then cannot promise that an attempt is the
// first, nor conclude from a failure of the cluster that nothing was written.
export const inBrowser = "document" in globalThis || "importScripts" in globalThis;

/** A request that may be sent several times. */
export interface Request {
  method: "GET" | "PUT" | "POST" | "PATCH" | "DELETE";
  path: string;
  options: WriteOptions;
  query?: Query;
  headers?: Record<string, string | undefined>;
  body?: Uint8Array;
  json?: unknown;
  /** Marks a write, and says where its write IDs are. The transport adds the ID only to the header. */
  write?: "header" | "body";
  /** Promises that the client has generated all write IDs in the body. */
  hasNewIds?: boolean;
  /** The number of attempts that earlier requests have made with these IDs. */
  sent?: number;
  /** Marks a batch or a listing, whose latency is measured separately. */
  isBulk?: boolean;
  /** Makes the error not_found an ordinary reply. */
  allowMissing?: boolean;
  /** Says that the caller has another way if the condition fails or too few replicas reply, so that waiting would only delay it. */
  hasFallback?: boolean;
  /** Set if nodes of release 0.8 refuse the request. */
  feature?: Feature;
  /** Leaves the body of a successful response unread, in `Reply.stream`. */
  stream?: boolean;
  /** Every response can advance the session's token. */
  session?: { token: string };
  /** The session token of an earlier request with the same write IDs. */
  sessionToken?: string;
}

/** Sends the requests of a client or of a session. */
export interface Transport {
  readonly clock: Clock;
  readonly attempts: number;
  readonly onRetry: (error: StarlingError) => void;
  /** Makes the next request call the token function, if this token is still the current one. */
  readonly discardToken: (token: string) => void;
  send(request: Request): Promise<Reply>;
}

/** A response, and the history of the request that led to it. */
export class Reply {
  readonly status: number;
  readonly headers: ResponseHeaders;
  readonly body: Uint8Array<ArrayBuffer>;
  /** The receiver must close the deadline and cancel the reader. */
  stream?: { reader: ReadableStreamDefaultReader<Uint8Array>; deadline: Deadline };

  constructor({ status, headers, body }: HttpResponse, readonly endpoint: Endpoint, readonly call: Call) {
    this.status = status;
    this.headers = headers;
    this.body = body;
  }

  /** Parses the body. If fields are given, it must have one of them, which a proxy's own JSON would lack. */
  json<T>(...fields: string[]): T {
    let parsed: T;
    try {
      parsed = JSON.parse(decoder.decode(this.body));
    } catch {
      throw this.reject("is not JSON");
    }
    if (fields.length > 0 && !fields.some((name) => name in Object(parsed))) throw this.reject("lacks the expected fields");
    return parsed;
  }

  /** The results of a batch whose writes succeed or fail separately. */
  get answers(): Answer[] | undefined {
    return this.call.request.write === "body" ? (this.json<{ answers?: Answer[] }>().answers ?? []) : undefined;
  }

  /** Whether a batch has refused a write because of its ID or its condition. The batch as a whole succeeds even then. */
  get refusesWrite(): boolean {
    return (this.answers ?? []).some(({ error }) => error?.code === "write_id_expired" || error?.code === "precondition");
  }

  /** Throws unless a response with a value has the headers that a node adds. */
  checkOrigin(): void {
    if (!this.headers.has(CONTEXT) && !this.headers.has("x-starling-checksum")) throw this.reject("lacks Starling's headers");
  }

  /** Returns the error for a response that reports success, but cannot have come from a node. */
  reject(problem: string): StarlingError {
    const message = `the response of ${this.endpoint.url} ${problem}: check that the address leads to Starling`;
    return this.call.recordFailure(new StarlingError("bad_response", message, { status: this.status, outcome: "unknown" }));
  }
}

/** Reports whether the cluster has refused a write ID, and it is certain that no attempt with it was applied. */
export function allowsNewId({ code, outcome }: StarlingError): boolean {
  return code === "write_id_expired" && outcome === "not_applied" && !inBrowser;
}

/** Reports whether too few replicas have replied to a node. */
export function isShortfall({ code }: StarlingError): boolean {
  return code === "quorum_unreached" || code === "timeout";
}

/** The state of one request across its attempts. */
class Call implements History {
  readonly tried: Endpoint[] = [];
  /** The times before which endpoints have asked, with Retry-After, not to get this request again. */
  notBefore?: Map<Endpoint, number>;
  attempts = 0;
  /** The number of attempts that may have reached a node. */
  sent: number;
  /** Set once a retry has overtaken a first attempt. It records all later attempts. */
  retries?: RetryLog;
  /** The access token that has replaced a rejected one. Its own rejection is final. */
  renewedToken?: string;
  writeId?: string;
  /** The access token of the attempt that has succeeded. */
  token = "";
  /** All attempts of a write send this token. A newer one may cover data that is newer than the write ID, and fail the retry. */
  readonly sessionToken?: string;
  #body?: Uint8Array;
  /** Once an attempt may have been applied, the outcome stays unknown, unless a node reports a final refusal. */
  #mayBeApplied = false;
  /** The number of attempts that later ones have overtaken, unless a node has refused them since. */
  #overtaken = 0;

  constructor(readonly request: Request) {
    this.sent = request.sent ?? 0;
    this.writeId = request.write ? request.options.writeId : undefined;
    this.sessionToken = request.write && (request.sessionToken ?? request.session?.token);
  }

  get inDoubt(): boolean {
    return this.#mayBeApplied || this.#overtaken > 0;
  }

  /** Whether the request changes keys. A delete by prefix does that without a write ID. */
  get hasOutcome(): boolean {
    return this.request.write !== undefined || this.request.feature === "deletes by prefix";
  }

  /** Whether the client has generated the write IDs. The caller's own may have been sent before, so its attempts cannot be numbered. */
  get hasOwnIds(): boolean {
    const { write, options, hasNewIds = false } = this.request;
    return write !== undefined && !options.writeId && (write === "header" || hasNewIds);
  }

  /** The value of X-Starling-Attempt for the next attempt, if it can have one. */
  get nextNumber(): number | undefined {
    return this.hasOwnIds && !inBrowser ? this.sent + 1 : undefined;
  }

  /** The first use encodes the body, which creates the write IDs of a batch. */
  get body(): Uint8Array | undefined {
    const { body, json } = this.request;
    return (this.#body ??= json === undefined ? body : toBytes(JSON.stringify(json)));
  }

  get traits(): Traits {
    const { method, write, isBulk, stream, hasFallback, options: { timeout = 0 } } = this.request;
    const isRead = !write && (method === "GET" || method === "POST");
    return {
      isRead,
      isBulk,
      hasFallback,
      isLarge: (this.body?.length ?? 0) > LARGE_BODY,
      isLong: !isRead && parseDuration(timeout) >= LONG_TIMEOUT,
      // A watch waits on purpose, and a change of properties has no write ID that would make an early retry safe.
      isExempt: stream || !(isRead || write),
    };
  }

  /** Frees the number of an attempt that no node has accepted, unless a concurrent attempt may have taken the next one. */
  noteUnsent(): void {
    if (this.#overtaken === 0) this.sent--;
  }

  /** Records that the next attempt starts while the one at this endpoint is pending, and may still be applied. */
  recordOvertaken({ url }: Endpoint): StarlingError {
    this.#overtaken++;
    return this.recordFailure(new StarlingError("unreachable", `${url}: no response yet`, { retryable: true }));
  }

  /** Records how an overtaken attempt has failed, and corrects the outcome in the error of the later attempts. */
  settleOvertaken(failure: unknown, last: unknown): void {
    if (!(failure instanceof StarlingError && last instanceof StarlingError) || failure.outcome !== "not_applied") return;
    if (inBrowser && (failure.status ?? 0) >= 500) return;
    this.#overtaken--;
    if (this.inDoubt || last.outcome !== "unknown") return;
    last.outcome = "not_applied";
    last.message = last.message.replace(/unknown$/, last.outcome);
  }

  /** Only the refusal of a first attempt casts doubt on the clock, because a busy key also refuses retries whose time is right. */
  noteRefusedId({ code, writeId }: StarlingError, clock: Clock): void {
    if (code === "write_id_expired" && writeId && this.hasOwnIds && this.sent === 1) clock.noteRefusal(writeId);
  }

  /** Drops a generated write ID that the cluster has refused, if it is certain that no attempt was applied. */
  dropRefusedId(error: StarlingError): boolean {
    if (!allowsNewId(error) || this.request.write !== "header" || !this.hasOwnIds) return false;
    this.writeId = undefined;
    this.sent = 0;
    return true;
  }

  /** Records the error of one attempt, and makes it describe the whole request. */
  recordFailure(error: StarlingError): StarlingError {
    this.#mayBeApplied ||= error.outcome === "unknown" || (inBrowser && (error.status ?? 0) >= 500);
    error.outcome = !this.hasOutcome ? undefined : this.inDoubt && !error.final ? "unknown" : "not_applied";
    error.message = `${this.request.method} ${this.request.path}: ${error.message}${error.outcome ? `; outcome ${error.outcome}` : ""}`;
    return Object.assign(error, { attempts: this.attempts, writeId: this.writeId, context: this.request.headers?.[CONTEXT] });
  }
}

/** Sends requests, with retries and failover. Writes are as safe to retry as reads, because all attempts carry the same write ID. */
export class HttpTransport implements Transport {
  readonly clock: Clock;
  readonly attempts: number;
  readonly onRetry: (error: StarlingError) => void;
  readonly discardToken = (token: string): void => void this.#tokens.discard(token);
  readonly #fetch: FetchSender;
  readonly #sender: Sender;
  readonly #pool: Pool;
  readonly #steering: Steering;
  readonly #tokens: Tokens;
  readonly #discovery: boolean;

  constructor(endpoints: readonly string[], options: ClientOptions) {
    this.clock = new Clock(options.now ?? (() => Date.now()));
    this.attempts = options.attempts ?? 8;
    if (!(this.attempts >= 1)) throw badRequest("attempts must be at least 1");
    this.onRetry = options.onRetry ?? (() => {});
    this.#fetch = new FetchSender(options.fetch);
    this.#sender = (options.fetch || inBrowser ? undefined : findNodeSender()) ?? this.#fetch;
    this.#pool = new Pool(endpoints, options.allowTokenOverHttp === true);
    this.#steering = new Steering(this.#pool, {
      isEnabled: options.steering ?? true,
      maxAttempts: this.attempts,
      sendProbe: (endpoint, limit) => this.#sendProbe(endpoint, limit),
    });
    this.#tokens = new Tokens(options.token);
    this.#discovery = options.discovery ?? !(inBrowser || options.fetch || this.#pool.isSecure);
  }

  /** Sends a request until it succeeds, fails permanently, has no attempts left, or is aborted. */
  send(request: Request): Promise<Reply> {
    this.#steering.noteRequest();
    return this.#makeAttempts(new Call(request), request.options.signal);
  }

  async #makeAttempts(call: Call, signal?: Signal): Promise<Reply> {
    while (!signal?.aborted) {
      call.attempts++;
      try {
        return await this.#attempt(call, signal);
      } catch (error) {
        if (!(error instanceof StarlingError)) throw error;
        // If later attempts have overtaken this one, their loop may have recorded the error.
        if (error.attempts === 0) call.noteRefusedId(call.recordFailure(error), this.clock);
        if (signal?.aborted) break;
        if (!(error.retryable || call.dropRefusedId(error)) || call.attempts >= this.attempts) throw error;
        if (call.request.hasFallback && isShortfall(error) && !call.inDoubt) throw error;
        this.onRetry(error);
        await sleep(backoffDelay(call.attempts), signal);
      }
    }
    throw call.recordFailure(new StarlingError("aborted", "the request was aborted", { cause: signal?.reason }));
  }

  async #attempt(call: Call, signal?: Signal): Promise<Reply> {
    const { write, options } = call.request;
    this.#steering.probeSilent();
    const token = await this.#tokens.get(signal);
    const endpoint = await this.#chooseEndpoint(call, token, signal);
    const delay = Math.max(endpoint.busyUntil, call.notBefore?.get(endpoint) ?? 0) - performance.now();
    if (delay > 0) await sleep(delay, signal);
    if (write && call.sent === 0 && !options.writeId) await this.#calibrateClock(endpoint, call, signal);
    if (isFragilePath(call.request.path)) await this.#checkPaths(endpoint, call, signal);
    if (write === "header") call.writeId ??= this.clock.createWriteId();
    const limit = parseDuration(options.timeout ?? DEFAULT_TIMEOUT) + GRACE;
    return await this.#race(endpoint, call, { token, limit, signal });
  }

  /** Sends an attempt, and starts the remaining ones beside it if its node stays silent. */
  async #race(endpoint: Endpoint, call: Call, exchange: Exchange): Promise<Reply> {
    const retries = call.nextNumber === 1 ? new RetryLog() : undefined;
    let first: Promise<Reply>;
    let rest: Promise<Reply> | undefined;
    /** The success of an overtaken attempt that was numbered 1. See confirm.ts. */
    let applied: Reply | undefined;
    let confirming: Promise<void> | undefined;
    const send = async (signal?: Signal, monitor?: Monitor) => {
      const reply = await (first = this.#sendTracked(endpoint, call, { ...exchange, signal, monitor }));
      if (!retries || !rest) return reply;
      applied = reply;
      const sendConfirmation = () => this.#sendTracked(endpoint, call, { ...exchange, token: call.token, signal });
      await (confirming = retries.confirm(reply, sendConfirmation, rest));
      return reply;
    };
    const retry = (signal: Signal, isHedge: boolean) => {
      const error = call.recordOvertaken(endpoint);
      if (!isHedge) this.onRetry(error);
      call.retries = retries ?? call.retries;
      rest = this.#makeAttempts(call, signal);
      return rest.finally(() => confirming);
    };
    const reply = await this.#steering.race(endpoint, call, exchange.signal, send, retry).catch(async (last: unknown) => {
      if (applied) return applied;
      if (rest && call.request.write) await first.catch((failure: unknown) => call.settleOvertaken(failure, last));
      throw last;
    });
    if (!retries?.needsConfirmation) return applied ?? reply;
    // The request continues as if the response had been lost.
    const message = "the first attempt has succeeded, but a retry may still be applied";
    throw new StarlingError("unreachable", message, { retryable: true, outcome: "unknown" });
  }

  /** Sends an attempt, and records it in `call.retries` if that is set. */
  #sendTracked(endpoint: Endpoint, call: Call, exchange: Exchange): Promise<Reply> {
    const attempt = this.#sendAuthorized(endpoint, call, exchange);
    return call.retries?.track(attempt) ?? attempt;
  }

  /** Sends an attempt, and repeats it if the endpoint asks for a new token. It throws if the response is an error. */
  async #sendAuthorized(endpoint: Endpoint, call: Call, exchange: Exchange): Promise<Reply> {
    let { token = "" } = exchange;
    for (;;) {
      const reply = await this.#exchange(endpoint, call, { ...exchange, token });
      const error = findError(reply);
      // An index that is being built must not keep other requests from the node.
      const isUnready = error?.code === "not_ready" && call.request.feature !== "indexes" && call.request.feature !== "queries of indexes";
      if (isUnready) endpoint.markFailed();
      else endpoint.markResponded();
      if (!error || (call.request.allowMissing && error.code === "not_found")) {
        call.token = token;
        return reply;
      }
      const notBefore = performance.now() + Math.min(MAX_RETRY_AFTER, 1000 * Number(reply.headers.get("retry-after")) || 0);
      (call.notBefore ??= new Map()).set(endpoint, notBefore);
      // Other errors concern one key or one token, so other requests need not wait.
      if (error.code === "overloaded" || isUnready) endpoint.busyUntil = notBefore;

      if (reply.status === 401 && token && !endpoint.getsToken) {
        const message = `the token was not sent, because plain HTTP to ${endpoint.url} would expose it: ` +
          "use HTTPS, or accept the risk with allowTokenOverHttp: true";
        throw new StarlingError("no_access", message, { status: 401, outcome: error.outcome });
      }
      // A token is renewed once, which does not count as an attempt.
      if (reply.status === 401 && token !== call.renewedToken && this.#tokens.discard(token)) {
        token = call.renewedToken = await this.#tokens.get(exchange.signal);
      } else {
        // The token may be another user's, or text that a proxy refuses in a header.
        if ([401, 403, 431].includes(reply.status) || (reply.status === 400 && error.code === "bad_response")) this.#tokens.discard(token);
        throw error;
      }
      call.noteUnsent();
    }
  }

  /** Learns the cluster's time before a write, because its ID cannot be replaced once an attempt has got no response. */
  async #calibrateClock(endpoint: Endpoint, call: Call, signal?: Signal): Promise<void> {
    if (this.clock.needsSample(endpoint.url)) {
      await this.#steering.prepare(endpoint, call, signal, (signal) => this.#sendPublic(endpoint, "/livez", signal));
    }
    const other = this.#pool.findOtherHealthy(endpoint);
    // The write needs only one endpoint.
    if (other && this.clock.needsSample(other.url)) await this.#sendPublic(other, "/livez", signal, SECOND_SAMPLE_TIMEOUT).catch(() => {});
  }

  /** Sends an auxiliary request that needs no token. Like any response, its response calibrates the clock. */
  async #sendPublic(endpoint: Endpoint, path: string, signal?: Signal, limit = DEFAULT_TIMEOUT + GRACE): Promise<Reply> {
    try {
      return await this.#exchange(endpoint, new Call({ method: "GET", path, options: {} }), { limit, signal });
    } catch (error) {
      if (error instanceof StarlingError) error.outcome = "not_applied";
      throw error;
    }
  }

  /** Returns the status of /readyz. */
  async #sendProbe(endpoint: Endpoint, limit: number): Promise<number> {
    const call = new Call({ method: "GET", path: "/readyz", headers: { prefer: "allow-full" }, options: {} });
    let hasPassed = false;
    try {
      const { status } = await this.#exchange(endpoint, call, { limit });
      hasPassed = status < 500;
      return status;
    } finally {
      if (!hasPassed) this.#sender.noteFailedProbe?.(endpoint);
    }
  }

  /** Throws unless paths reach the node unchanged. */
  async #checkPaths(endpoint: Endpoint, call: Call, signal?: Signal): Promise<void> {
    if (performance.now() < endpoint.keepsPathsUntil) return;
    for (const path of PATH_PROBES) {
      const error = findError(await this.#steering.prepare(endpoint, call, signal, (signal) => this.#sendPublic(endpoint, path, signal)));
      if (error?.retryable) throw error;
      if (error?.code !== "no_route") {
        throw badRequest(`a proxy at ${endpoint.url} may change this key's name: make it forward paths unchanged, or use a batch`);
      }
    }
    endpoint.keepsPathsUntil = performance.now() + PATH_CHECK_INTERVAL;
  }

  async #chooseEndpoint(call: Call, token: string, signal?: Signal): Promise<Endpoint> {
    const discover = this.#discovery && !isDerived(token);
    for (const spare of discover ? this.#pool.listSpares(call.tried) : []) {
      call.tried.push(spare);
      if (!(await this.#fetchRoster(spare, call, token, signal))) return spare;
    }
    const endpoint = this.#pool.pick(call.tried);
    call.tried.push(endpoint);
    // This request tests whether the endpoint has recovered. Keep the others away from it meanwhile.
    if (endpoint.failures > 0) endpoint.startPenalty();
    const error = discover && (await this.#fetchRoster(endpoint, call, token, signal));
    if (error) throw error;
    return endpoint;
  }

  /** Fetches the member list from an endpoint if that is due. It returns an error if the endpoint must not be used. */
  async #fetchRoster(endpoint: Endpoint, call: Call, token: string, signal?: Signal): Promise<StarlingError | undefined> {
    if (!this.#pool.claimRoster(endpoint)) return;
    const lookup = new Call({ method: "GET", path: "/cluster", headers: { prefer: "return=minimal" }, options: {} });
    const send = (signal?: Signal) => this.#exchange(endpoint, lookup, { token, limit: ROSTER_TIMEOUT, signal });
    let roster: Roster = {};
    try {
      const reply = await this.#steering.prepare(endpoint, call, signal, send);
      // An expired token would otherwise keep the client from verifying any spare.
      if (reply.status === 401 && endpoint.getsToken && this.#tokens.discard(token)) this.#pool.expireRoster();
      roster = reply.json<Roster | null>() ?? {};
    } catch (error) {
      if (!(error instanceof StarlingError)) throw error;
      if (error.code !== "bad_response") {
        this.#pool.expireRoster();
        return Object.assign(error, { outcome: "not_applied" });
      }
    }
    if (this.#pool.acceptRoster(endpoint, roster)) return;
    endpoint.markFailed();
    return new StarlingError("unreachable", `${endpoint.url} does not lead to node ${endpoint.node}`);
  }

  /** Sends one HTTP request, and reads its response. The time limit starts again whenever a part of the response arrives. */
  async #exchange(endpoint: Endpoint, call: Call, { token = "", limit, signal, monitor }: Exchange): Promise<Reply> {
    const { method, path, stream, session } = call.request;
    if (signal?.aborted) throw new StarlingError("aborted", "the request was aborted");
    const { body } = call;
    const headers = buildHeaders(call, endpoint.getsToken ? token : "");
    const request = { method, address: endpoint, path, query: buildQuery(call.request), headers, body, stream };
    const deadline = new Deadline(limit, signal);
    const began = performance.now();
    const observer: Observer = {
      noteHeaders: (status, headers) => {
        const roundTrip = performance.now() - began;
        monitor?.noteStatus(status, roundTrip);
        this.clock.observe(endpoint.url, headers.get("date"), roundTrip);
        // Concurrent requests may finish in any order, so the largest token counts.
        const received = session && headers.get(SESSION);
        if (received && received > session.token) session.token = received;
      },
      noteProgress: (size) => {
        deadline.restart(limit);
        monitor?.noteProgress(size);
      },
    };
    let reply: Reply | undefined;
    try {
      call.sent++;
      monitor?.noteSent();
      const pending = this.#sender.send(request, deadline, observer);
      const size = body?.length ?? 0;
      const response = await (size > LARGE_BODY ? this.#awaitUpload(pending, { endpoint, call, size, deadline, limit }) : pending);
      reply = new Reply(response, endpoint, call);
      if (response.reader) reply.stream = { reader: response.reader, deadline };
      return reply;
    } catch (cause) {
      const error = cause instanceof StarlingError && cause.status === 413 ? cause : convertNetworkError(endpoint.url, cause);
      // The reason for an abort can be the error of another request, which says nothing about this one.
      if (deadline.aborted) error.outcome = "unknown";
      if (!signal?.aborted && error.code === "unreachable") endpoint.markFailed();
      if (error.outcome === "not_applied") call.noteUnsent();
      throw error;
    } finally {
      monitor?.noteFinished();
      if (!reply?.stream) deadline.close();
    }
  }

  /**
   * Waits for the response to a large request. The progress of an upload is not known, so the first attempt continues
   * while the endpoint responds to other requests. Retries skip that test, because the upload itself may hold those requests up.
   */
  async #awaitUpload(pending: Promise<HttpResponse>, { endpoint, call, size, deadline, limit }: Upload): Promise<HttpResponse> {
    const finished = new Scope();
    const checkEndpoint = () => this.#sendPublic(endpoint, "/livez", finished).catch((error) => {
      if (!finished.aborted) deadline.abort(error);
    });
    const timer = call.attempts === 1 ? setInterval(checkEndpoint, limit / 2) : undefined;
    deadline.restart(limit + Math.min(MAX_UPLOAD_TIME, Math.ceil(size / MIN_BYTES_PER_MILLISECOND)));
    try {
      return await pending;
    } catch (cause) {
      const send = (init: RequestInit) => this.#fetch.fetch(`${endpoint.url}/v1/livez`, { ...init, signal: deadline.signal });
      if (!inBrowser || call.attempts < this.attempts || !(await detectSizeLimit(send, size))) throw cause;
      const message = `a proxy at ${endpoint.url} refuses a body of ${size} bytes: raise its limit, such as client_max_body_size`;
      throw new StarlingError("too_large", message, { status: 413, outcome: "unknown", cause });
    } finally {
      clearInterval(timer);
      finished.abort();
    }
  }
}

/** The settings of one HTTP request. `limit` is its time limit. */
interface Exchange {
  limit: number;
  token?: string;
  signal?: Signal;
  monitor?: Monitor;
}

/** An attempt with a large body. `limit` is the time that it would get with a small one. */
interface Upload {
  endpoint: Endpoint;
  call: Call;
  size: number;
  deadline: Deadline;
  limit: number;
}

function findError({ status, body, call }: Reply): StarlingError | undefined {
  if ((status >= 200 && status <= 300) || status === 304) return;
  return parseError(status, explainRefusal(readErrorBody(status, decoder.decode(body)), call.request.feature), call.hasOutcome);
}

function buildQuery({ query, write, options: { n, r, w, sync, timeout } }: Request): string {
  return formatQuery({ n, r, w: write && w, sync: write && sync, timeout: formatDuration(timeout), ...query });
}

function buildHeaders({ request, writeId, sessionToken, nextNumber }: Call, token: string): string[] {
  const headers = ["accept", request.stream ? "text/event-stream" : "application/json"];
  if (token) addHeader(headers, "authorization", `Bearer ${token}`);
  if (request.json !== undefined) headers.push("content-type", "application/json");
  if (nextNumber !== undefined) headers.push("x-starling-attempt", String(nextNumber));
  addHeader(headers, "x-starling-write-id", writeId);
  addHeader(headers, SESSION, sessionToken ?? request.session?.token);
  for (const name in request.headers) addHeader(headers, name, request.headers[name]);
  return headers;
}

/** Adds a header as the class Headers would: without surrounding spaces, and joined with an earlier one of the same name. */
function addHeader(headers: string[], name: string, value?: string): void {
  if (value === undefined) return;
  if (!/^[\w!#$%&'*+.^`|~-]+$/.test(name) || /[^ -~\x80-\xff]/.test(value)) {
    throw badRequest(`header "${name}" has characters that HTTP cannot carry: encode them`);
  }
  const [lowerName, text] = [name.toLowerCase(), trimSpaces(String(value))];
  const earlier = headers.findIndex((other, i) => i % 2 === 0 && other === lowerName);
  if (earlier < 0) headers.push(lowerName, text);
  else headers[earlier + 1] += `, ${text}`;
}
