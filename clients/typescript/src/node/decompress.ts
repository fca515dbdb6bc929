// Decompresses responses as Node's fetch does, so that a value reads the same over every kind of connection.
import type { HttpResponse } from "../http.js";

/** The limits of fetch. The second one is the logarithm of zstd's window, from RFC 9659. */
const MAX_CODINGS = 5;
const MAX_WINDOW_LOG = 23;

type Decoder = (data: Uint8Array, done: (error: Error | null, result: Uint8Array) => void) => void;

function findDecoder(coding: string): Decoder | undefined {
  const zlib = process.getBuiltinModule("node:zlib");
  const { Z_SYNC_FLUSH, BROTLI_OPERATION_FLUSH, ZSTD_d_windowLogMax } = zlib.constants;
  const lenient = { finishFlush: Z_SYNC_FLUSH };
  switch (coding) {
    case "gzip": case "x-gzip": return (data, done) => zlib.gunzip(data, lenient, done);
    // Some programs omit the zlib header, whose first four bits are 8.
    case "deflate": return (data, done) => ((data[0] & 0x0f) === 8 ? zlib.inflate : zlib.inflateRaw)(data, lenient, done);
    case "br": return (data, done) => zlib.brotliDecompress(data, { finishFlush: BROTLI_OPERATION_FLUSH }, done);
    case "zstd": return (data, done) => zlib.zstdDecompress(data, { params: { [ZSTD_d_windowLogMax]: MAX_WINDOW_LOG } }, done);
  }
}

/** Decodes the body if all codings in its Content-Encoding are known. The header stays. */
export async function decompress(response: HttpResponse, encoding: string): Promise<HttpResponse> {
  const decoders = encoding.toLowerCase().split(",").map((coding) => findDecoder(coding.trim()));
  if (decoders.length > MAX_CODINGS) throw new Error(`the response has more than ${MAX_CODINGS} content codings`);
  if (response.body.length === 0 || !decoders.every((decode) => decode !== undefined)) return response;
  let data: Uint8Array = response.body;
  for (const decode of decoders.reverse()) {
    data = await new Promise((resolve, reject) => {
      decode(data, (cause, result) => (cause ? reject(new Error("decompression has failed", { cause })) : resolve(result)));
    });
  }
  return { ...response, body: new Uint8Array(data) };
}
