// Test jobs for BullMQ: a queue and its worker, events, and a flow of a parent with children.
const crypto = require('crypto')
const fs = require('fs')
const os = require('os')
const { Queue, QueueEvents, Worker, FlowProducer } = require('bullmq')
const IORedis = require('ioredis')

const url = process.argv[2] || process.env.REDIS_URL
if (!url) throw new Error('say where Redis is: redis://HOST:PORT')
const notes = process.env.NOTES || fs.mkdtempSync(os.tmpdir() + '/') + '/notes' // file to which the worker appends the number of each finished job
const name = process.env.QUEUE || 'first'
const jobs = Number(process.env.JOBS || 10)
const patience = Number(process.env.PATIENCE || 100) * 1000 // time without progress after which the remaining jobs count as lost
const payloadBytes = Number(process.env.PAYLOAD || 0) // bytes of text in each job
const delayedJobs = Number(process.env.DELAYED_JOBS || 1) // the jobs from 1 to this number are delayed
const delay = Number(process.env.DELAY || 1) * 1000 // time from the start of enqueuing until the first delayed job is due
const spread = Number(process.env.SPREAD || 0) * 1000 // time over which the delayed jobs become due
const sleep = ms => new Promise(resolve => setTimeout(resolve, ms))

const connect = () => new IORedis(url, { maxRetriesPerRequest: null })
const queue = new Queue(name, { connection: connect() })
const events = new QueueEvents(name, { connection: connect() })
for (const part of [queue, events]) part.on('error', error => console.error(error.message))

const times = new Map()
const ids = new Map() // a job has two IDs if it was enqueued again after a lost reply
let latest = Date.now()

// Returns a job's data. The payload is random text that depends only on n, so that the worker can verify it.
function makeData(n) {
  const bytes = crypto.createHash('shake128', { outputLength: Math.ceil(payloadBytes * 3 / 4) }).update(String(n)).digest()
  return { n, payload: bytes.toString('base64').slice(0, payloadBytes) }
}

async function perform(job) {
  // Do not throw an error, because a successful retry would hide the damage.
  if (job.data.payload !== makeData(job.data.n).payload) return console.error(`error: the payload of job ${job.data.n} is damaged`)
  if (job.data.n === 2 && job.attemptsMade === 0) throw new Error('job 2 fails once')
  fs.appendFileSync(notes, job.data.n + '\n')
  times.set(job.data.n, (times.get(job.data.n) || 0) + 1)
  if (ids.has(job.data.n)) console.error(`job ${job.data.n} is done again: as ${job.id}, before as ${ids.get(job.data.n)}`)
  ids.set(job.data.n, job.id)
  latest = Date.now()
}

// Returns once all jobs are done, or none has finished for so long that the rest count as lost.
async function wait(stored, patience) {
  latest = Date.now()
  while (Date.now() - latest < patience && stored.some(n => !times.has(n))) await sleep(200)
}

async function flow() {
  const makeNode = n => ({ name: n, queueName: name, data: makeData(n) })
  const tree = { ...makeNode('parent'), children: ['a', 'b'].map(makeNode) }
  const { job } = await new FlowProducer({ connection: connect() }).add(tree)
  await job.waitUntilFinished(events, 15000)
}

async function main() {
  await queue.add('paint', makeData(0))
  for (let i = 0; i < 10; i++) { // with instant jobs, a worker has only one script in flight, whatever its concurrency
    const worker = new Worker(name, perform, { connection: connect(), concurrency: 2 })
    worker.on('error', error => console.error(error.message))
    worker.on('failed', (job, error) => console.error(`job ${job?.data.n} failed: ${error.message}`))
  }
  await wait([0], Math.min(patience, 30000)) // so that the worker is blocked on an empty queue when the other jobs arrive
  if (!times.size) throw new Error('the worker has not done the first job')
  const stored = [0]
  const due = Date.now() + delay
  let late = 0 // delayed jobs that were enqueued after they were due
  const put = async n => {
    const remaining = n <= delayedJobs ? Math.max(due + Math.round(spread * (n - 1) / delayedJobs) - Date.now(), 1) : 0
    await queue.add('paint', makeData(n), { delay: remaining, attempts: 2 })
    stored.push(n)
    if (n <= delayedJobs && Date.now() > due) late++
  }
  for (let n = 1; n < jobs; n += 100) {
    const some = Array.from({ length: Math.min(100, jobs - n) }, (_, i) => put(n + i))
    for (const { reason } of await Promise.allSettled(some)) if (reason) console.error('a job was refused: ' + reason.message)
  }
  await sleep(Math.max(due - Date.now(), 0))
  await wait(stored, patience)
  await sleep(2000) // wait for duplicate runs of jobs
  const once = [...times.values()].filter(n => n === 1).length
  const all = new Set([...stored, ...times.keys()]).size
  console.log(`${all} jobs: ${once} once, ${times.size - once} more than once, ${stored.filter(n => !times.has(n)).length} never`)
  if (late && delayedJobs > 1) throw new Error(`${late} delayed jobs were enqueued after they were due: raise --delay`)
  await flow()
  process.exit()
}

main().catch(error => { console.error(error); process.exit(1) })
