import { badRequest } from "./errors.js";
import type { Address } from "./http.js";

const MAX_PENALTY = 30_000;
const ROSTER_INTERVAL = 60_000;
/** A discovered address that was unused for this long is verified again, because another server may have taken it over. */
const IDENTITY_LIFETIME = 2000;

/** The address of one node, with its health. Times are those of performance.now. */
export class Endpoint implements Address {
  readonly origin: string;
  readonly prefix: string;
  failures = 0;
  /** After a failure, other endpoints are preferred until this time. */
  suspectUntil = 0;
  /** The node is overloaded or not ready, and has asked with Retry-After for no requests until this time. */
  busyUntil = 0;
  lastResponse = -Infinity;
  /** The node is silent from this time on, unless it serves a request. Only steering sets this and the next three fields. */
  silentFrom = Infinity;
  /** When the node last sent a response of any status, or a part of a large one. Probes do not count. */
  lastHeard = -Infinity;
  /** The number of probes that the node has passed since it last served a request. */
  passedProbes = 0;
  probeDue = 0;
  /** Until this time, paths are trusted to reach the node unchanged. */
  keepsPathsUntil = 0;
  /** Over plain HTTP to another machine, the token is withheld unless the user has allowed that. */
  readonly getsToken: boolean;

  /** `node` is the name of the member that is expected at a discovered address. */
  constructor(readonly url: string, readonly node?: string, allowTokenOverHttp = false) {
    const { protocol, hostname, origin, pathname } = new URL(url);
    this.origin = origin;
    this.prefix = pathname.replace(/\/$/, "");
    this.getsToken = allowTokenOverHttp || protocol === "https:" || /^(127(\.\d+){3}|\[::1\]|(.*\.)?localhost)$/.test(hostname);
  }

  get isSuspect(): boolean {
    return this.suspectUntil > performance.now();
  }

  get isSilent(): boolean {
    return this.silentFrom <= performance.now();
  }

  /** A silent node that has failed stays down after its penalty, so that probes test it instead of callers' requests. */
  get isDown(): boolean {
    return this.isSuspect || (this.failures > 0 && this.isSilent);
  }

  /** Ranks the reasons to avoid the endpoint. It is 0 if there is none. */
  get trouble(): number {
    const now = performance.now();
    const isSilent = this.silentFrom <= now;
    if (isSilent && this.failures > 0) return 3;
    return Math.max(this.suspectUntil, this.busyUntil) > now ? 2 : Number(isSilent);
  }

  /** Records a passed probe. A probe does not show which node has responded, so a discovered address must be verified again. */
  markRecovered(): void {
    this.failures = this.suspectUntil = 0;
    this.silentFrom = Infinity;
    this.lastResponse = -Infinity;
    this.passedProbes++;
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

  constructor(addresses: readonly string[], allowTokenOverHttp = false) {
    if (addresses.length === 0) throw badRequest("no endpoints given: name at least one node, as host:port");
    this.#given = addresses.map((address) => new Endpoint(parseEndpoint(address), undefined, allowTokenOverHttp));
    this.isSecure = this.#given.some((e) => e.url.startsWith("https:"));
  }

  get size(): number {
    return this.#given.length + this.#spares.length;
  }

  /** Returns the best given endpoint. Equally good ones take turns. */
  pick(tried: readonly Endpoint[]): Endpoint {
    const [next] = this.#given;
    const isIdeal = next.trouble === 0 && !tried.includes(next);
    const best = isIdeal ? next : this.#given.reduce((a, b) => (compareEndpoints(a, b, tried) <= 0 ? a : b));
    this.#given.splice(this.#given.indexOf(best), 1);
    this.#given.push(best);
    return best;
  }

  findOtherHealthy(endpoint: Endpoint): Endpoint | undefined {
    return this.#given.find((other) => other !== endpoint && other.failures === 0 && !other.isSilent);
  }

  /** Returns the endpoints that requests may use at present. */
  listCandidates(): readonly Endpoint[] {
    return this.#needsSpares ? [...this.#given, ...this.#spares] : this.#given;
  }

  /** Reports whether the next attempt of a request would go to an endpoint that is untried and without trouble. */
  hasAlternative(tried: readonly Endpoint[]): boolean {
    return this.listCandidates().some((e) => e.trouble === 0 && !tried.includes(e));
  }

  get #needsSpares(): boolean {
    return this.#given.every((e) => e.isDown);
  }

  /** Returns the spares to try for one attempt. They are few, because advertised addresses may be unreachable from here. */
  listSpares(tried: readonly Endpoint[]): Endpoint[] {
    if (!this.#needsSpares) return [];
    const usable = this.#spares.filter((e) => !e.isSuspect);
    return usable.sort((a, b) => compareEndpoints(a, b, tried) || a.failures - b.failures).slice(0, 2);
  }

  /** Reports whether the caller must fetch the member list from the endpoint before it sends a request there. */
  claimRoster(endpoint: Endpoint): boolean {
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

/** Prefers the endpoint with less trouble, then the one that the request has tried less often, and then the shorter silence. */
function compareEndpoints(a: Endpoint, b: Endpoint, tried: readonly Endpoint[]): number {
  const now = performance.now();
  const count = (e: Endpoint) => tried.filter((other) => other === e).length;
  const silence = (e: Endpoint) => Math.max(0, now - e.silentFrom);
  return a.trouble - b.trouble || count(a) - count(b) || silence(a) - silence(b);
}

function parseEndpoint(address: string): string {
  if (address.startsWith("/") && URL.canParse(address, globalThis.location?.href)) address = new URL(address, location.href).href;
  const text = /^[^/]+:\d+$/.test(address) ? `http://${address}` : address;
  if (!/^https?:\/\/[^?#@]+$/.test(text) || !URL.canParse(text)) {
    throw badRequest(`endpoint "${address}": write it as host:port, or as an HTTP or HTTPS URL without a query or user name`);
  }
  return text.replace(/(\/v1)?\/*$/, "");
}
