import { badRequest } from "./errors.js";

const MAX_PENALTY = 30_000;
const ROSTER_INTERVAL = 60_000;
/** A discovered address that was unused for this long is verified again, because another server may have taken it over. */
const IDENTITY_LIFETIME = 2000;

/** The address of one node, with its health. Times are those of performance.now. */
export class Endpoint {
  failures = 0;
  /** After a failure, other endpoints are preferred until this time. */
  suspectUntil = 0;
  /** The node has asked, with Retry-After, for no requests until this time. */
  busyUntil = 0;
  lastResponse = -Infinity;
  /** Until this time, paths are trusted to reach the node unchanged. */
  keepsPathsUntil = 0;
  /** Over plain HTTP to another machine, the token is withheld until the endpoint asks for it. */
  getsToken: boolean;

  /** `node` is the name of the member that is expected at a discovered address. */
  constructor(readonly url: string, readonly node?: string) {
    const { protocol, hostname } = new URL(url);
    this.getsToken = protocol === "https:" || /^(127(\.\d+){3}|\[::1\]|(.*\.)?localhost)$/.test(hostname);
  }

  get isSuspect(): boolean {
    return this.suspectUntil > performance.now();
  }

  get isAvoided(): boolean {
    return this.isSuspect || this.busyUntil > performance.now();
  }

  markResponded(): void {
    this.failures = this.suspectUntil = 0;
    this.lastResponse = performance.now();
  }

  markFailed(): void {
    this.failures++;
    this.startPenalty();
  }

  startPenalty(): void {
    this.suspectUntil = performance.now() + Math.min(MAX_PENALTY, 500 * 2 ** this.failures);
  }
}

/** The member list that a node reports. */
export interface Roster {
  cluster_id?: string;
  node?: string;
  nodes?: { name: string; client_addr?: string; member?: boolean }[];
}

/** Chooses the endpoint for each attempt. Discovered nodes are spares, which are used only while all given endpoints fail. */
export class Pool {
  readonly isSecure: boolean;
  readonly #given: Endpoint[];
  #spares: Endpoint[] = [];
  #cluster?: string;
  #rosterDue = 0;

  constructor(addresses: readonly string[]) {
    if (addresses.length === 0) throw badRequest("no endpoints given: name at least one node, as host:port");
    this.#given = addresses.map((address) => new Endpoint(parseEndpoint(address)));
    this.isSecure = this.#given.some((e) => e.url.startsWith("https:"));
  }

  /** Returns a given endpoint. It prefers healthy ones, then those that the request has tried least, and otherwise takes turns. */
  pick(tried: Endpoint[]): Endpoint {
    const count = (e: Endpoint) => tried.filter((other) => other === e).length;
    const [best] = [...this.#given].sort((a, b) => Number(a.isAvoided) - Number(b.isAvoided) || count(a) - count(b));
    this.#given.push(...this.#given.splice(this.#given.indexOf(best), 1));
    return best;
  }

  findOtherHealthy(endpoint: Endpoint): Endpoint | undefined {
    return this.#given.find((other) => other !== endpoint && other.failures === 0);
  }

  /** Returns the spares to try for one attempt. They are few, because advertised addresses may be unreachable from here. */
  listSpares(): Endpoint[] {
    if (!this.#given.every((e) => e.isSuspect)) return [];
    const usable = this.#spares.filter((e) => !e.isSuspect);
    return usable.sort((a, b) => Number(a.isAvoided) - Number(b.isAvoided) || a.failures - b.failures).slice(0, 2);
  }

  /** Reports whether the caller must fetch the member list from the endpoint before it sends a request there. */
  claimProbe(endpoint: Endpoint): boolean {
    const now = performance.now();
    if (now < this.#rosterDue) {
      return endpoint.failures > 0 || (endpoint.node !== undefined && now - endpoint.lastResponse > IDENTITY_LIFETIME);
    }
    this.#rosterDue = now + ROSTER_INTERVAL;
    return true;
  }

  /** Makes the next attempt fetch the member list. */
  expireRoster(): void {
    this.#rosterDue = 0;
  }

  /** Updates the spares. It returns false if a discovered endpoint is not the expected node. The first list fixes the cluster's ID. */
  acceptRoster(from: Endpoint, roster: Roster): boolean {
    this.#cluster ||= roster.cluster_id;
    const isOurs = Boolean(roster.cluster_id) && roster.cluster_id === this.#cluster;
    if (from.node !== undefined && !(isOurs && roster.node === from.node)) return false;
    if (!isOurs) return true;
    const spares = (roster.nodes ?? []).flatMap(({ name, client_addr, member }) => {
      const url = `${this.isSecure ? "https" : "http"}://${client_addr}`;
      if (!member || !client_addr || !URL.canParse(url) || this.#given.some((e) => e.url === url)) return [];
      return [this.#spares.find((e) => e.url === url && e.node === name) ?? new Endpoint(url, name)];
    });
    // A random start keeps all clients from failing over to the same node.
    this.#spares = [...spares.splice(Math.floor(Math.random() * spares.length)), ...spares];
    return true;
  }
}

function parseEndpoint(address: string): string {
  if (address.startsWith("/") && URL.canParse(address, globalThis.location?.href)) address = new URL(address, location.href).href;
  const text = /^[^/]+:\d+$/.test(address) ? `http://${address}` : address;
  if (!/^https?:\/\/[^?#@]+$/.test(text) || !URL.canParse(text)) {
    throw badRequest(`endpoint "${address}": write it as host:port, or as an HTTP or HTTPS URL without a query or user name`);
  }
  return text.replace(/(\/v1)?\/*$/, "");
}
