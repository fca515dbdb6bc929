// Deletion of a bucket, or of the keys with a prefix. The tab requests one page of deletes after another, so a deletion
// continues on the console's other pages, and ends when the tab is closed.
import { get, post, request } from './api.js';
import { confirmAction } from './dialog.js';
import { count, h, plural } from './dom.js';
import { statusIcon } from './icons.js';
import { decodeKeyPath, percentEncode, printable } from './names.js';
import { bytesOf } from './value.js';

const pageTimeout = 75000; // milliseconds; a node works on one page for up to a minute
const shownFailures = 5;

const jobs = new Map(); // the latest deletion in each bucket, by the bucket's name

export const isDeleting = (bucket) => jobs.get(bucket)?.running === true;

const subjectOf = ({ bucket, prefix }) => (prefix ? `the keys in ${bucket} that begin with “${decodeKeyPath(prefix)}”` : `the bucket ${bucket} and all its keys`);

// startDeletion asks for confirmation, and then deletes the keys with a percent-encoded prefix. Without a prefix, it deletes
// all keys and the bucket's properties. estimate is the expected number of keys, if known. onEnd is called after each run.
export async function startDeletion({ bucket, prefix, estimate, redraw, onEnd }) {
  const job = { bucket, prefix, estimate, redraw, onEnd, after: '', deleted: 0, failed: 0, failures: [] };
  const text = `This permanently deletes ${subjectOf(job)}, with their collections. Only a backup can bring them back.`;
  if (!await confirmAction(prefix ? 'Delete these keys?' : `Delete ${bucket}?`, text, 'Delete', bucket)) return;
  jobs.set(bucket, job);
  await run(job);
}

// requestPage deletes the next page of keys after a cursor. In a dry run it only counts them.
async function requestPage({ bucket, prefix }, after, dryRun) {
  const page = await (await post(`/drop/${bucket}?${prefix ? `prefix=${prefix}` : 'all=true'}&after=${after}&dry_run=${dryRun}`, { timeout: pageTimeout })).json();
  return { ...page, next: percentEncode(bytesOf(page.next ?? '')) };
}

// visitPages requests pages from the job's cursor on, for as long as visit returns true. It returns false if the user
// stopped the job first.
async function visitPages(job, cursor, dryRun, visit) {
  while (!job.stopping) {
    const page = await requestPage(job, cursor.after, dryRun);
    cursor.after = page.more ? page.next : '';
    if (!visit(page) || !page.more) return true;
  }
  return false;
}

// deleteAll runs a job from its cursor, and reports whether it has finished. It throws an error if keys remain.
async function deleteAll(job) {
  if (job.after === '') Object.assign(job, { failed: 0, failures: [] }); // a new pass retries the keys that failed
  const passed = await visitPages(job, job, false, (page) => {
    job.deleted += page.deleted;
    job.failed += page.failed.length;
    job.failures = [...job.failures, ...page.failed].slice(0, shownFailures);
    job.redraw();
    return true;
  });
  if (!passed) return false;
  if (job.failed > 0) throw new Error(`${plural(job.failed, 'key')} could not be deleted. Resume to try again.`);
  let remain = false;
  if (!await visitPages(job, { after: '' }, true, (page) => !(remain = page.found > 0))) return false;
  if (remain) throw new Error('Some keys remain, because they were written meanwhile. Stop their writers, and resume.');
  if (!job.prefix && (await get('/buckets')).buckets.some((b) => b.bucket === job.bucket)) {
    // The bucket has just been found empty. keep_keys skips the node's own check, which gives up if there are many tombstones.
    await request('DELETE', `/buckets/${job.bucket}?keep_keys=true`).catch((error) => {
      throw new Error(`The keys are deleted, but the bucket keeps its properties: ${error.message}`);
    });
  }
  return true;
}

async function run(job) {
  Object.assign(job, { running: true, stopping: false, error: null });
  job.redraw();
  try {
    job.done = await deleteAll(job);
  } catch (error) {
    job.error = error;
  }
  job.running = false;
  job.onEnd();
}

function jobCard(job) {
  const button = (word, action) => h('button', { 'data-op': word.toLowerCase(), disabled: job.running && job.stopping, onclick: () => { action(); job.redraw(); } }, word);
  const status = job.running ? 'running' : job.done ? 'done' : 'stopped';
  const verb = { running: job.stopping ? 'Stopping the deletion of' : 'Deleting', done: 'Deleted', stopped: 'Stopped deleting' }[status];
  return h('section', { class: 'card stack deletion', 'data-status': status },
    h('div', { class: 'head' }, h('h2', { class: 'name' }, !job.running && [statusIcon(job.done ? 'ok' : job.error ? 'bad' : 'warn'), ' '], `${verb} ${subjectOf(job)}`),
      h('span', {}, job.running ? button('Stop', () => { job.stopping = true; }) : [!job.done && button('Resume', () => run(job)), button('Dismiss', () => jobs.delete(job.bucket))])),
    job.running && h('progress', { 'aria-label': 'Keys deleted', ...(job.estimate > job.deleted && { max: job.estimate, value: job.deleted }) }),
    h('p', { class: 'muted' }, `${plural(job.deleted, 'key')} deleted`, !job.done && job.estimate > job.deleted && ` of about ${count(job.estimate)}`, '. ',
      job.running && 'Keep this tab open.', job.done && ['To free the disk space sooner, compact the nodes on the ', h('a', { href: '#/' }, 'Cluster page'), '.']),
    job.error && h('p', { class: 'notice bad' }, job.error.message),
    job.failures.map((f) => h('p', { class: 'name' }, `${printable(bytesOf(f.key))}: ${f.error}`)));
}

// deletionCards shows the deletion in one bucket, or else those in all buckets.
export const deletionCards = (bucket) => [...jobs.values()].filter((job) => !bucket || job.bucket === bucket).map(jobCard);
