// Encodes and decodes the frames of a shared connection. See docs/reference/multiplex.md.
import { type HttpRequest, type HttpResponse, trimSpaces } from "../http.js";
import { ACCEPT_ENCODING } from "./undici.js";

export const GREETING = "STARLING-MULTIPLEX/1\r\n\r\n";
export const MAX_MESSAGE = 65_536;
/** A frame begins with the length of its message and the number of its call. */
const PREFIX_SIZE = 8;

/** A request's message. `head` has one character for each byte. */
export interface Message {
  readonly number: number;
  readonly head: string;
  readonly body?: Uint8Array;
}

/** Returns the request line and the headers, including the empty line after them. */
export function formatHead({ method, path, query, headers, body }: HttpRequest, host: string): string {
  let head = `${method} /v1${path}${query} HTTP/1.1\r\nhost: ${host}\r\n`;
  // Only with this header does a node check that a value really has its Content-Encoding, so that the client can decompress it.
  if (method === "GET") head += `accept-encoding: ${ACCEPT_ENCODING}\r\n`;
  for (let i = 0; i < headers.length; i += 2) head += `${headers[i]}: ${headers[i + 1]}\r\n`;
  return body ? `${head}content-length: ${body.length}\r\n\r\n` : `${head}\r\n`;
}

export function encodeFrames(messages: readonly Message[]): Uint8Array {
  let size = 0;
  for (const { head, body } of messages) size += PREFIX_SIZE + head.length + (body?.length ?? 0);
  const frames = Buffer.allocUnsafe(size);
  let offset = 0;
  for (const { number, head, body } of messages) {
    offset = frames.writeUInt32BE(head.length + (body?.length ?? 0), offset);
    offset = frames.writeUInt32BE(number, offset);
    offset += frames.write(head, offset, "latin1");
    if (body) frames.set(body, offset);
    offset += body?.length ?? 0;
  }
  return frames;
}

/** Splits the bytes that follow the greeting into frames. */
export class FrameReader {
  /** Holds the first `#size` bytes of a frame that has not arrived completely. */
  readonly #partial = Buffer.alloc(PREFIX_SIZE + MAX_MESSAGE);
  #size = 0;

  /** The message is the part of `data` from `start` to `end`. It is valid only until `onFrame` returns. */
  constructor(readonly onFrame: (number: number, data: Buffer, start: number, end: number) => void) {}

  /** Passes on the frames that the first `length` bytes of `data` complete. It throws if a frame is too long. */
  read(data: Buffer, length: number): void {
    for (let offset = 0; offset < length;) {
      const end = this.#size === 0 && length - offset >= PREFIX_SIZE ? offset + readFrameSize(data, offset) : Infinity;
      if (end > length) {
        offset += this.#extendPartial(data.subarray(offset, length));
      } else {
        this.onFrame(data.readUInt32BE(offset + 4), data, offset + PREFIX_SIZE, end);
        offset = end;
      }
    }
  }

  /** Copies the rest of the partial frame's prefix or message, as far as it has arrived, and returns the number of bytes. */
  #extendPartial(data: Buffer): number {
    const copied = data.copy(this.#partial, this.#size, 0, this.#wantedSize - this.#size);
    this.#size += copied;
    if (this.#size === this.#wantedSize) {
      this.onFrame(this.#partial.readUInt32BE(4), this.#partial, PREFIX_SIZE, this.#size);
      this.#size = 0;
    }
    return copied;
  }

  get #wantedSize(): number {
    return this.#size < PREFIX_SIZE ? PREFIX_SIZE : readFrameSize(this.#partial, 0);
  }
}

function readFrameSize(data: Buffer, offset: number): number {
  const length = data.readUInt32BE(offset);
  if (length > MAX_MESSAGE) throw new Error(`the node has sent a frame of ${length} bytes`);
  return PREFIX_SIZE + length;
}

const [CR, LF] = [13, 10];

/** Parses the response from `start` to `end`, and copies its body. It throws unless that is exactly one response. */
export function parseResponse(data: Buffer, start: number, end: number): HttpResponse {
  let bodyStart = start + 4;
  while (bodyStart <= end && !(data[bodyStart - 1] === LF && data[bodyStart - 3] === LF && data[bodyStart - 2] === CR)) bodyStart++;
  const head = bodyStart <= end ? data.toString("latin1", start, bodyStart - 2) : "";
  const status = head.startsWith("HTTP/1.1 ") ? Number(head.slice(9, 12)) : NaN;
  if (!(status >= 200)) throw new Error("the node has sent a frame without an HTTP response");

  const headers = new Map<string, string>();
  for (let line = head.indexOf("\n") + 1; line < head.length;) {
    const next = head.indexOf("\n", line) + 1;
    const colon = head.indexOf(":", line);
    if (colon < 0 || colon >= next) throw new Error("the node has sent a malformed header");
    const name = head.slice(line, colon).toLowerCase();
    const value = trimSpaces(head, colon + 1, next - 2);
    const earlier = headers.get(name);
    headers.set(name, earlier === undefined ? value : `${earlier}, ${value}`);
    line = next;
  }

  const announced = status === 204 || status === 304 ? 0 : Number(headers.get("content-length") ?? 0);
  if (announced !== end - bodyStart) throw new Error("the node has sent a body that does not match its Content-Length");
  const body = new Uint8Array(announced);
  data.copy(body, 0, bodyStart, end);
  return { status, headers, body };
}
