// @ts-check
// Runs rounds of work with one library: node libraries.js NAME MODE ADDRESS... See script.runRound for the protocol.
const assert = require('assert')
const { once } = require('events')
const http = require('http')
const readline = require('readline')
const { setTimeout: sleep } = require('timers/promises')

const [name, mode, ...addresses] = process.argv.slice(2)
const url = `redis://${addresses[0]}`
const numbers = [...Array(4).keys()]

/** @typedef {(round: number) => Promise<void>} Workload */

/** @param {unknown} error */
function logError(error) {
  console.error(`${name}: ${String(error).split('\n')[0]}`)
}

/** Waits until a condition holds, or throws an error. @param {string} description @param {() => unknown} condition */
async function waitUntil(description, condition) {
  for (const deadline = Date.now() + 5000; !await condition(); await sleep(100)) {
    if (Date.now() > deadline) throw new Error(`timed out waiting until ${description}`)
  }
}

/** @type {Map<number, number>} */
const attempts = new Map()

/** Does a job. The third job of each round fails once. @param {{data: {n: number}}} job */
async function square({ data: { n } }) {
  attempts.set(n, (attempts.get(n) ?? 0) + 1)
  if (attempts.get(n) === 1 && n % numbers.length === 2) throw new Error(`job ${n} fails once`)
  return n * n
}

/**
 * Returns the workload of a job queue. The second job of each round is delayed. A job that the queue has accepted is never added again, so
 * a round cannot succeed if its job is lost.
 * @param {(n: number, delay: number) => Promise<{id: string}>} add
 * @param {(id: string) => Promise<unknown>} getResult returns null or undefined until the job has succeeded
 * @returns {Workload}
 */
function makeQueueWorkload(add, getResult) {
  const ids = new Map()
  return async round => {
    const jobs = numbers.map(i => round * numbers.length + i)
    for (const [i, n] of jobs.entries()) {
      if (!ids.has(n)) ids.set(n, (await add(n, i === 1 ? 200 : 0)).id)
    }
    for (const n of jobs) {
      await waitUntil(`job ${n} is done`, async () => await getResult(ids.get(n)) != null)
      assert.strictEqual(await getResult(ids.get(n)), n * n)
    }
    if (round === 0) assert.deepStrictEqual(jobs.map(n => attempts.get(n)), [1, 1, 2, 1])
  }
}

// These settings make Bull and BullMQ soon run a job again whose worker has lost its connection.
const stalling = { lockDuration: 5000, stalledInterval: 2000, maxStalledCount: 100 }

function startBull() {
  const Queue = require('bull')
  const queue = new Queue('bull', url, { settings: stalling }).on('error', logError)
  queue.process(3, square)
  return makeQueueWorkload(
    (n, delay) => queue.add({ n }, { attempts: 10, delay }),
    async id => (await queue.getJob(id)).returnvalue)
}

function startBullMQ() {
  const { Queue, Worker } = require('bullmq')
  const { Redis } = require('ioredis')
  const connection = new Redis(url, { maxRetriesPerRequest: null })
  const queue = new Queue('bullmq', { connection }).on('error', logError)
  new Worker('bullmq', square, { connection, concurrency: 3, ...stalling }).on('error', logError)
  return makeQueueWorkload(
    (n, delay) => queue.add('square', { n }, { attempts: 10, delay }),
    async id => (await queue.getJob(id)).returnvalue)
}

// Bee-Queue does not store a job's result, so the worker reports it as progress.
async function startBeeQueue() {
  const Queue = require('bee-queue')
  const settings = { redis: { url }, activateDelayedJobs: true, nearTermWindow: 2000, storeJobs: false }
  const queue = new Queue('bee', settings).on('error', logError)
  await queue.ready()
  queue.client.on('ready', () => { // only a new Queue loads the scripts that the nodes have forgotten
    const loader = new Queue('bee', { redis: { url }, isWorker: false, getEvents: false }).on('error', logError)
    loader.ready().finally(() => loader.close())
  })
  queue.checkStalledJobs(2000, (/** @type {unknown} */ error) => error && logError(error))
  queue.process(3, async (/** @type {{data: {n: number}, reportProgress(p: unknown): unknown}} */ job) => {
    await job.reportProgress({ result: await square(job) })
  })
  return makeQueueWorkload(
    (n, delay) => queue.createJob({ n }).retries(10).delayUntil(delay && Date.now() + delay).save(),
    async id => {
      const job = await queue.getJob(id)
      return job.status === 'succeeded' ? job.progress.result : null
    })
}

/** Two limiters share a limit of two concurrent jobs, and a budget. @returns {Workload} */
function startBottleneck() {
  const Bottleneck = require('bottleneck').default
  const reservoir = 1000000
  const options = { id: 'shared', datastore: 'ioredis', clientOptions: url, maxConcurrent: 2, reservoir }
  /** @type {InstanceType<typeof Bottleneck>[]} */
  const limiters = []
  // A limiter that has missed a message may be unregistered. Since Redis 7, it does not recognize that error, and must be replaced.
  const startLimiter = (/** @type {number} */ i) => {
    const limiter = limiters[i] = new Bottleneck(options).on('error', (/** @type {unknown} */ error) => {
      logError(error)
      if (String(error).includes('UNKNOWN_CLIENT') && limiters[i] === limiter) {
        limiter.disconnect(false)
        startLimiter(i)
      }
    })
  }
  startLimiter(0)
  startLimiter(1)
  let running = 0
  let most = 0
  let started = 0
  return async round => {
    const results = numbers.map(n => limiters[n % 2].schedule({ expiration: 15000 }, async () => {
      started++
      most = Math.max(most, ++running)
      await sleep(round === 0 ? 1000 : 100)
      running--
      return n * n
    }))
    const squares = await Promise.race([Promise.all(results), sleep(10000)])
    if (!squares) throw new Error('the jobs are still waiting')
    assert.deepStrictEqual(squares, numbers.map(n => n * n))
    const least = started
    const spent = reservoir - await limiters[0].currentReservoir()
    assert(most <= 2 && spent >= least, `${most} jobs ran concurrently, and ${least} jobs spent ${spent}`)
    if (round === 0) assert.deepStrictEqual([most, spent], [2, started])
  }
}

/** @param {object} redisOptions */
async function connectIORedis(redisOptions) {
  const { Redis, Cluster } = require('ioredis')
  const options = { redisOptions, retryDelayOnFailover: 0, slotsRefreshInterval: 1000, shardedSubscribers: name.endsWith('sharded') }
  const client = mode === 'cluster' ? new Cluster(addresses.map(address => `redis://${address}`), options) : new Redis(url, redisOptions)
  await new Promise(resolve => client.on('error', logError).once('ready', resolve))
  return client
}

/** Starts a Socket.IO server with one client, which is in all the rooms. @param {string} adapter @param {string[]} rooms */
async function startChatServer(adapter, rooms) {
  const { Server } = require('socket.io')
  const { io } = require('socket.io-client')
  // By default, ioredis resends a command after a broken connection, and would publish some messages twice.
  const connections = [await connectIORedis({ autoResendUnfulfilledCommands: false, commandTimeout: 5000 }), await connectIORedis({})]
  const socketPath = `\0${crypto.randomUUID()}`
  const server = new Server(http.createServer().listen(socketPath), {
    adapter: require('@socket.io/redis-adapter')[adapter](...connections, { key: name, channelPrefix: name }),
  })
  server.on('connection', (/** @type {{join(rooms: string[]): void}} */ socket) => socket.join(rooms))
  const chat = { server, received: new Set(), duplicates: /** @type {string[]} */ ([]) }
  const client = io('ws://localhost', { transports: ['websocket'], agent: new http.Agent(Object({ socketPath })) })
  client.on('chat', (/** @type {string} */ text) => chat.received.has(text) ? chat.duplicates.push(text) : chat.received.add(text))
  await once(client, 'connect')
  return chat
}

/**
 * Two servers send a message to every room, and list each other's clients. As with Redis, a server misses messages while it reconnects, so
 * each attempt sends new ones. No message may ever arrive twice.
 * @param {string} adapter
 * @returns {Promise<Workload>}
 */
async function startSocketIO(adapter) {
  const rooms = [...Array(12).keys()].map(i => `room${i}`) // enough for every node to serve some
  const chats = await Promise.all([startChatServer(adapter, rooms), startChatServer(adapter, rooms)])
  let count = 0
  return async () => {
    const sent = chats.flatMap(({ server }) => rooms.map(room => {
      const message = `${room}/${count++}`
      server.to(room).emit('chat', message)
      return message
    }))
    await waitUntil('all messages have arrived', () => chats.every(({ received }) => sent.every(message => received.has(message))))
    const duplicates = chats.flatMap(chat => chat.duplicates.splice(0))
    assert(duplicates.length === 0, `${name} has duplicated ${duplicates}`)
    const lists = await Promise.all(chats.map(({ server }) => server.fetchSockets())).catch(error => {
      throw new Error(`fetchSockets: ${error}`)
    })
    for (const { length } of lists) {
      assert(length <= chats.length, `${length} clients are listed`)
      if (length < chats.length) throw new Error('fetchSockets: the other server is missing')
    }
  }
}

/** @type {Record<string, () => Workload | Promise<Workload>>} */
const starters = {
  bull: startBull, bullmq: startBullMQ, 'bee-queue': startBeeQueue, bottleneck: startBottleneck,
  'socket.io': () => startSocketIO('createAdapter'), 'socket.io-sharded': () => startSocketIO('createShardedAdapter'),
}

async function main() {
  process.on('unhandledRejection', logError) // Socket.IO's adapters do not handle the errors of PUBLISH
  const runRound = await starters[name]()
  for await (const round of readline.createInterface({ input: process.stdin })) {
    try {
      await runRound(Number(round))
      console.log(round)
    } catch (error) {
      console.log((error instanceof assert.AssertionError ? 'wrong: ' : '') + JSON.stringify(String(error)))
    }
  }
  process.exit()
}

main().catch(error => {
  logError(error)
  process.exit(1)
})
