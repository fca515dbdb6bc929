// @ts-check
// A note has three parts, which handle conflicts differently. Its title is the ordinary key title/ID: after concurrent renames, the
// user chooses among the siblings. Its text is the Yjs document text/ID, in which concurrent edits merge by themselves. The empty key
// note/ID says that the note exists. Every edit writes that key again, so that an edit wins over a concurrent removal.

import { openReplica } from "@starling-kv/client/sync";
import { StarlingProvider } from "@starling-kv/client/sync/yjs";
import * as Y from "yjs";
import { bindTextarea } from "./textarea.js";

const notebook = new URLSearchParams(location.search).get("notebook") ?? "team";
const notes = await openReplica({
  url: String(process.env.NODES).split(","),
  bucket: "notes",
  prefix: `${notebook}/`,
  async token() {
    const response = await fetch(`/token/${encodeURIComponent(notebook)}`, { signal: AbortSignal.timeout(20_000) });
    if (!response.ok) throw new Error(await response.text());
    return response.text();
  },
});

const find = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const title = /** @type {HTMLInputElement} */ (find("title"));
/** @type {{ id: string, provider: StarlingProvider } | undefined} */
let current;
let saveError = "";

/** @param {unknown} error */
function showError(error) {
  saveError = String(error);
  render();
}

/** @param {string | undefined} id */
function openNote(id) {
  if (id === current?.id) return;
  current?.provider.doc.destroy();
  current = undefined;
  if (!id) return;
  history.replaceState(null, "", `#${id}`);
  const provider = new StarlingProvider(notes, `text/${id}`, new Y.Doc(), { onError: showError });
  current = { id, provider };
  provider.doc.on("update", (_update, origin) => origin === provider || keepNote(id));
  bindTextarea(/** @type {HTMLTextAreaElement} */ (find("text")), provider.doc);
}

/** @param {string} id */
function keepNote(id) {
  notes.put(`note/${id}`, "").catch(showError);
}

/**
 * Replaces the children only if they differ, because replacing them would cancel a click or move the focus.
 * @param {string} id
 * @param {HTMLElement[]} children
 */
function setChildren(id, children) {
  if (find(id).innerHTML !== children.map((child) => child.outerHTML).join("")) find(id).replaceChildren(...children);
}

function render() {
  const ids = notes.list("note/").map(({ key }) => key.slice("note/".length));
  const all = ids.map((id) => ({ id, titles: notes.get(`title/${id}`).siblings.map((sibling) => sibling.text()) }));
  const selected = all.find(({ id }) => `#${id}` === location.hash) ?? all.at(0);
  openNote(selected?.id);
  setChildren("list", all.map(({ id, titles }) => {
    const ariaCurrent = String(id === selected?.id);
    return Object.assign(document.createElement("a"), { href: `#${id}`, textContent: titles[0] || "Untitled", ariaCurrent });
  }));
  find("editor").hidden = !selected;
  find("empty").hidden = Boolean(selected);

  const titles = [...new Set(selected?.titles)];
  if (title.value !== titles[0]) title.value = titles[0] ?? "";
  find("conflict").hidden = titles.length < 2;
  setChildren("choices", titles.map((text) => {
    return Object.assign(document.createElement("button"), { textContent: text || "Untitled", onclick: () => renameNote(text) });
  }));
  renderStatus();
}

function renderStatus() {
  const { state, pending, unsaved, downloads, problems, error } = notes.status();
  const waiting = unsaved ? ", saving" : pending > 0 ? ", changes kept on this device" : "";
  const settled = problems.length > 0 ? "Not fully synchronized" : "Up to date";
  const live = pending > 0 ? "Uploading" : downloads > 0 ? "Downloading" : settled;
  const texts = { live, connecting: `Connecting${waiting}`, offline: `Offline${waiting}` };
  const shown = error ? "offline" : state;
  Object.assign(find("status"), { textContent: texts[shown], className: shown, title: error?.message ?? "" });
  find("problem").textContent = saveError || (problems[0]?.message ?? "");
}

/** @param {string} text */
function renameNote(text) {
  if (!current) return;
  notes.put(`title/${current.id}`, text).catch(showError);
  keepNote(current.id);
}

async function addNote() {
  // The time in the ID keeps the list in the order of creation.
  const { key } = await notes.add(`note/${Date.now().toString(36)}`, "");
  location.hash = key.slice("note/".length);
  render();
  title.focus();
}

// The title and the text stay stored, because the note returns if another device has edited it meanwhile.
async function removeNote() {
  if (confirm("Remove this note on all devices?")) await notes.delete(`note/${current?.id}`);
}

find("notebook").textContent = notebook;
find("add").onclick = () => addNote().catch(showError);
find("remove").onclick = () => removeNote().catch(showError);
title.oninput = () => renameNote(title.value);
addEventListener("hashchange", render);
addEventListener("beforeunload", (event) => {
  if (notes.status().unsaved) event.preventDefault();
});
notes.subscribe(render);
render();
await navigator.serviceWorker.register("/worker.js");
