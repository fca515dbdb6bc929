// Listings, queries and ranges of collections, a page at a time.
import { decodeName, type Text } from "./encoding.js";
import type { PageOptions } from "./options.js";
import type { Request, Transport } from "./transport.js";

const MAX_PAGE = 1000;

/** The response to one request for a listing, a query or a range of a collection. */
export interface Page<T> {
  /** At most as many as the limit, and at most 1000. Any page may have fewer, or none. */
  items: T[];
  /** Undefined on the last page. Otherwise pass it as `after`, with the same other options, to get the next page. */
  next?: string;
}

/** A sequence of pages. */
export interface Listing<T> extends Pick<Request, "path" | "query" | "feature"> {
  options: PageOptions;
  parse(body: never): T[];
}

export async function fetchPage<T>(transport: Transport, { parse, ...request }: Listing<T>): Promise<Page<T>> {
  const { after, limit, pageSize } = request.options;
  // A cursor may have been stored as null.
  const query = { ...request.query, after: after ?? undefined, limit: limit == null ? pageSize : Math.min(limit, pageSize ?? MAX_PAGE) };
  const reply = await transport.send({ ...request, method: "GET", isBulk: true, query });
  const body = reply.json<{ next?: Text }>("keys", "items");
  const next = decodeName(body.next ?? "") || undefined;
  if (next && next === after) throw reply.reject("repeats the previous page");
  return { items: parse(body as never), next };
}

/** Yields the items of all pages, up to the limit. */
export async function* fetchItems<T>(transport: Transport, listing: Listing<T>): AsyncGenerator<T> {
  let { after, limit } = listing.options;
  while (limit !== 0) {
    const { items, next } = await fetchPage(transport, { ...listing, options: { ...listing.options, after, limit } });
    for (const item of items) yield item;
    if (!next) return;
    after = next;
    limit &&= Math.max(0, limit - items.length);
  }
}
