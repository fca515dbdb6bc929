import { decodeName, type Text } from "./encoding.js";
import type { Request, Transport } from "./transport.js";

/** Yields the pages of a listing. A page may be empty without being the last. */
export async function* fetchPages<Page>(transport: Transport, request: Omit<Request, "method">): AsyncGenerator<Page> {
  let after = request.query?.after;
  for (;;) {
    const reply = await transport.send({ ...request, method: "GET", isBulk: true, query: { ...request.query, after } });
    const page = reply.json<Page & { next?: Text }>("keys", "items");
    const next = decodeName(page.next ?? "");
    if (next && next === after) throw reply.reject("repeats the previous page");
    yield page as Page;
    if (!next) return;
    after = next;
  }
}
