// @ts-check
// This service worker keeps a copy of the page itself, so that it opens without a network. The replica stores the notes.

const files = ["/", "/app.js"];

/** @param {string} path */
async function fetchFile(path) {
  const cache = await caches.open("notes");
  await cache.add(new Request(path, { signal: AbortSignal.timeout(3000) })).catch(() => {}); // The old copy stays.
  return (await cache.match(path)) ?? fetch(path);
}

// TypeScript cannot load the types of service workers together with those of pages.
self.addEventListener("install", (/** @type {any} */ event) => event.waitUntil(caches.open("notes").then((cache) => cache.addAll(files))));

self.addEventListener("fetch", (/** @type {any} */ event) => {
  const { origin, pathname } = new URL(event.request.url);
  if (origin === location.origin && files.includes(pathname)) event.respondWith(fetchFile(pathname));
});
