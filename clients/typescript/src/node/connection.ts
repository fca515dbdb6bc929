import type { Socket } from "node:net";
import type { HttpRequest, HttpResponse } from "../http.js";
import type { Deadline } from "../time.js";
import { encodeFrames, formatHead, FrameReader, GREETING, MAX_MESSAGE, type Message, parseResponse } from "./frames.js";

const GREETING_TIMEOUT = 5000;
const MAX_IDLE_TIME = 60_000;
/** A connection that receives nothing for this long after a call was canceled may be dead, although no call is left to time out. */
const MAX_SILENCE = 1000;
const MAX_OPEN_CALLS = 1024;
const MAX_CALL_NUMBER = 2 ** 32 - 1;
/** How long an origin gets no new connection after it has refused the greeting, and after it has not replied to it. */
const REFUSAL_DELAY = 60_000;
const FAILURE_DELAY = 1000;

/** All connections read into this buffer. Each read is processed completely before the next one starts. */
let readBuffer: Buffer | undefined;

/** Settles the promise of a call. */
interface Caller {
  resolve(response: HttpResponse | undefined): void;
  reject(error: unknown): void;
}

interface Call extends Message {
  /** It is undefined once the call has been canceled. */
  caller?: Caller;
  isWritten: boolean;
}

/**
 * A connection to a node that carries many calls at a time, by the rules in docs/reference/multiplex.md.
 *
 * It takes calls from the return of the greeting until it is retired, and closes once it is retired and no caller waits. It never keeps
 * the process alive: while a caller waits, the timer of that call's deadline does.
 */
export class SharedConnection {
  readonly #socket: Socket;
  readonly #host: string;
  readonly #timers = process.getBuiltinModule("node:timers");
  readonly #greetingTimer = this.#timers.setTimeout(() => this.#close(new Error("no greeting")), GREETING_TIMEOUT).unref();
  readonly #reader = new FrameReader((number, data, start, end) => this.#receiveFrame(number, data, start, end));
  /** The calls without a response, including the canceled ones. */
  readonly #calls = new Map<number, Call>();
  #unwritten: Call[] = [];
  #waitingCallers = 0;
  #lastNumber = 0;
  #missingGreeting = GREETING;
  #isRetired = false;
  /** The connection is retired unless it receives something by this time. */
  #usableUntil = Infinity;

  /** `onRetired` is called once, with the time that must pass before the origin gets a new connection. */
  constructor(origin: string, readonly onRetired: (delay: number) => void) {
    const net = process.getBuiltinModule("node:net");
    const url = new URL(origin);
    const host = url.hostname.replace(/^\[|\]$/g, "");
    const isSecure = url.protocol === "https:";
    const buffer = (readBuffer ??= Buffer.alloc(4 * MAX_MESSAGE));
    const onread = { buffer, callback: (length: number) => (this.#receive(buffer, length), true) };
    const options = { host, port: Number(url.port || (isSecure ? 443 : 80)), onread };
    this.#host = url.host;
    this.#socket = isSecure
      ? process.getBuiltinModule("node:tls").connect({ ...options, servername: net.isIP(host) ? undefined : host })
      : net.connect(options);
    this.#socket.setNoDelay().setKeepAlive(true, MAX_IDLE_TIME).unref()
      .on("error", (error) => this.#close(error))
      .on("end", () => this.#close(new Error("the node has closed the connection")))
      .write(GREETING);
  }

  /**
   * Starts a call, or returns undefined if the connection cannot take it. The promise fails like that of `Sender.send`.
   * It resolves to undefined if the call is declined, which means that nothing was applied.
   */
  startCall(request: HttpRequest, deadline: Deadline): Promise<HttpResponse | undefined> | undefined {
    if (performance.now() > this.#usableUntil || this.#lastNumber === MAX_CALL_NUMBER) this.retire();
    if (this.#missingGreeting || this.#isRetired || this.#calls.size >= MAX_OPEN_CALLS) return;
    const head = formatHead(request, this.#host);
    if (head.length + (request.body?.length ?? 0) > MAX_MESSAGE) return;
    return new Promise((resolve, reject) => {
      const call: Call = { number: ++this.#lastNumber, head, body: request.body, caller: { resolve, reject }, isWritten: false };
      this.#calls.set(call.number, call);
      this.#waitingCallers++;
      // The write follows the current turn of the event loop, in which responses from other nodes may start more calls.
      if (this.#unwritten.push(call) === 1) this.#timers.setImmediate(() => this.#writeCalls());
      deadline.addEventListener("abort", () => this.#cancel(call, deadline));
    });
  }

  /** Stops taking calls. The open ones continue. */
  retire(delay = this.#missingGreeting ? FAILURE_DELAY : 0): void {
    if (!this.#isRetired) this.onRetired(delay);
    this.#isRetired = true;
    this.#timers.clearTimeout(this.#greetingTimer);
    if (this.#waitingCallers === 0) this.#socket.destroy();
  }

  #writeCalls(): void {
    const calls = this.#unwritten.filter((call) => call.caller);
    this.#unwritten = [];
    for (const call of calls) call.isWritten = true;
    if (calls.length > 0) this.#socket.write(encodeFrames(calls));
  }

  #cancel(call: Call, deadline: Deadline): void {
    if (!call.caller) return;
    this.#takeCaller(call)?.reject(deadline.reason);
    if (call.isWritten) this.#usableUntil = Math.min(this.#usableUntil, performance.now() + MAX_SILENCE);
    else this.#calls.delete(call.number);
    // A write that the node does not read would keep the process alive.
    if (deadline.isExpired || (this.#waitingCallers === 0 && this.#socket.writableLength > 0)) this.retire();
  }

  /** Returns the caller of a call that ends now, unless it has been canceled. */
  #takeCaller(call: Call): Caller | undefined {
    const { caller } = call;
    call.caller = undefined;
    if (caller && --this.#waitingCallers === 0 && this.#isRetired) this.#socket.destroy();
    return caller;
  }

  #receive(data: Buffer, length: number): void {
    this.#usableUntil = performance.now() + MAX_IDLE_TIME;
    try {
      if (this.#missingGreeting) this.#receiveGreeting(data.subarray(0, length));
      else this.#reader.read(data, length);
    } catch (error) {
      this.#close(error);
    }
  }

  #receiveGreeting(data: Buffer): void {
    const text = data.toString("latin1", 0, this.#missingGreeting.length);
    if (!this.#missingGreeting.startsWith(text)) return this.retire(REFUSAL_DELAY);
    this.#missingGreeting = this.#missingGreeting.slice(text.length);
    if (!this.#missingGreeting) this.#timers.clearTimeout(this.#greetingTimer);
    this.#reader.read(data.subarray(text.length), data.length - text.length);
  }

  #receiveFrame(number: number, data: Buffer, start: number, end: number): void {
    if (number === 0) return this.retire();
    const call = this.#calls.get(number);
    if (!call?.isWritten) throw new Error(`the node has responded to call ${number}, which is not open`);
    const response = call.caller && start < end ? parseResponse(data, start, end) : undefined;
    this.#calls.delete(number);
    this.#takeCaller(call)?.resolve(response);
  }

  /** Ends all open calls. The ones that were never written count as declined. */
  #close(cause: unknown): void {
    this.retire();
    for (const call of this.#calls.values()) {
      const caller = this.#takeCaller(call);
      if (call.isWritten) caller?.reject(new Error("the shared connection has broken", { cause }));
      else caller?.resolve(undefined);
    }
    this.#calls.clear();
  }
}
