// @ts-check
// Checks one library against a Redis URL: node libraries.js NAME URL.
const assert = require('assert')
const { setTimeout: sleep } = require('timers/promises')

const [name, url] = process.argv.slice(2)
const numbers = [...Array(10).keys()]
const squares = numbers.map(n => n * n)
const attempts = numbers.map(() => 0)

/** Does a job. Job 2 fails once. @param {{data: {n: number}}} job */
async function square({ data: { n } }) {
  if (++attempts[n] === 1 && n === 2) throw new Error('job 2 fails once')
  return n * n
}

/** @param {unknown[]} results */
function checkJobs(results) {
  assert.deepStrictEqual(results, squares)
  assert.deepStrictEqual(attempts, numbers.map(n => (n === 2 ? 2 : 1)))
}

async function checkBull() {
  const Queue = require('bull')
  const queue = new Queue('squares', url).on('error', fail)
  queue.process(3, square)
  const jobs = await Promise.all(numbers.map(n => queue.add({ n }, { attempts: 2, delay: n === 1 ? 1000 : 0 })))
  checkJobs(await Promise.all(jobs.map((/** @type {{finished(): Promise<number>}} */ job) => job.finished())))
  assert.strictEqual(await queue.getCompletedCount(), numbers.length)
}

async function checkBeeQueue() {
  const Queue = require('bee-queue')
  const queue = new Queue('squares', { redis: { url }, activateDelayedJobs: true }).on('error', fail)
  const jobs = await Promise.all(numbers.map(n => queue.createJob({ n }).retries(1).delayUntil(n === 1 ? Date.now() + 1000 : 0).save()))
  const results = jobs.map((/** @type {NodeJS.EventEmitter} */ job) => new Promise(resolve => job.on('succeeded', resolve)))
  queue.process(3, square)
  checkJobs(await Promise.all(results))
  assert.strictEqual((await queue.checkHealth()).succeeded, numbers.length)
}

// Two limiters share a limit of two concurrent jobs, and a budget.
async function checkBottleneck() {
  const Bottleneck = require('bottleneck').default
  const options = { id: 'shared', datastore: 'ioredis', clientOptions: url, maxConcurrent: 2, reservoir: 15 }
  const limiters = [new Bottleneck(options), new Bottleneck(options)]
  for (const limiter of limiters) limiter.on('error', fail)
  let running = 0
  let most = 0
  const results = numbers.map(n => limiters[n % 2].schedule(async () => {
    most = Math.max(most, ++running)
    await sleep(500)
    running--
    return n * n
  }))
  assert.deepStrictEqual(await Promise.all(results), squares)
  assert.strictEqual(most, 2)
  assert.strictEqual(await limiters[0].currentReservoir(), 5)
}

/** @param {unknown} error */
function fail(error) {
  console.error(error)
  process.exit(1)
}

/** @type {Record<string, () => Promise<void>>} */
const checks = { bull: checkBull, 'bee-queue': checkBeeQueue, bottleneck: checkBottleneck }
setTimeout(fail, 90000, 'the check has timed out')
checks[name]().then(() => process.exit(), fail)
