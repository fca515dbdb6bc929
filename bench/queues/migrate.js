// @ts-check
// Moves a Redis server with a running BullMQ queue to one Starling node, with starling import --follow. See README.md.
const assert = require('assert')
const { spawn } = require('child_process')
const { once } = require('events')
const fs = require('fs')
const net = require('net')
const os = require('os')
const readline = require('readline')
const { setTimeout: sleep } = require('timers/promises')
const { Queue, Worker } = require('bullmq')
const { Redis } = require('ioredis')

const starling = process.argv[2]
const keys = Number(process.argv[3] || 1000000)
const portBase = Number(process.argv[4] || 28400)
if (!starling || !(keys > 0) || keys % 1000 || !(portBase > 0)) {
  console.error('usage: migrate.js STARLING-BINARY [KEYS, a multiple of 1000 [PORT-BASE]]')
  process.exit(2)
}
const host = '127.0.0.1'
const source = { host, port: portBase + 70, db: 0 }
const target = { host, port: portBase + 51, db: 8 }
const maxOutageSeconds = 10
const began = Date.now()
const expiry = began + 86400000
const dir = fs.mkdtempSync(os.tmpdir() + '/migrate-')

/** @type {import('child_process').ChildProcess[]} */
const children = []
/** @type {Set<net.Socket>} The importer's connections. */
const sockets = new Set()
/** @type {number[]} How often each job has run. */
const runs = []

/** @param {string} text */
const log = text => console.log(`${((Date.now() - began) / 1000).toFixed(1).padStart(7)}  ${text}`)

/**
 * Starts a program. The returned waitFor waits for the next line of its output that matches a pattern.
 * @param {string} program
 * @param {string[]} args
 * @param {(line: string) => void} onLine
 */
function start(program, args, onLine = () => {}) {
  const child = spawn(program, args)
  children.push(child)
  /** @type {string[]} */
  const lines = []
  for (const input of [child.stdout, child.stderr]) readline.createInterface({ input }).on('line', onLine).on('line', l => lines.push(l))
  /** @param {string} pattern */
  async function waitFor(pattern) {
    while (!lines.some(line => line.match(pattern))) {
      assert(child.exitCode === null && !child.signalCode, `${program} has exited:\n${lines.slice(-10).join('\n')}`)
      await sleep(50)
    }
    lines.length = 0
  }
  return { child, waitFor, exited: once(child, 'close') }
}

/**
 * Forwards connections to a database, and returns the URL to use for it.
 * @param {number} port
 * @param {typeof source} to
 */
function startProxy(port, to) {
  net.createServer({ noDelay: true }, client => {
    const server = net.connect({ host, port: to.port, noDelay: true })
    sockets.add(client)
    client.on('error', () => {}).on('close', () => server.end()).pipe(server)
    server.on('error', () => client.destroy()).pipe(client)
  }).listen(port, host)
  return `redis://${host}:${port}/${to.db}`
}

function breakConnections() {
  log(`breaking the importer's ${sockets.size} connections`)
  for (const socket of sockets) socket.destroy()
  sockets.clear()
}

/**
 * Returns the commands that write and read key number n. 96% of the keys are strings, and a tenth expire.
 * @param {number} n
 */
function makeCommands(n) {
  const key = `key:${n}`
  const value = String(n).padStart(100, 'v')
  switch (n % 100) {
    case 1: return { write: ['hset', key, 'a', value, 'b', n], read: ['hmget', key, 'a', 'b'] }
    case 2: return { write: ['sadd', key, value], read: ['smembers', key] }
    case 3: return { write: ['zadd', key, n, value], read: ['zrange', key, 0, -1, 'withscores'] }
    case 4: return { write: ['rpush', key, value, n], read: ['lrange', key, 0, -1] }
    default: return { write: ['set', key, value, ...(n % 10 ? [] : ['pxat', expiry])], read: ['get', key] }
  }
}

/** @param {number} first */
const makePage = first => Array.from({ length: 1000 }, (_, i) => makeCommands(first + i))

/**
 * Starts a worker and a producer. With each job, the producer also changes or deletes one of the other keys.
 * @param {typeof source} connection
 */
function startApplication(connection) {
  const queue = new Queue('jobs', { connection, defaultJobOptions: { removeOnComplete: 1000 } })
  /** @param {{data: {n: number}}} job */
  const runJob = async job => { await sleep(20); runs[job.data.n]++ }
  const worker = new Worker('jobs', runJob, { connection, concurrency: 4 })
  const client = new Redis(connection)
  let producing = true
  const producer = (async () => {
    while (producing) {
      const n = runs.push(0) - 1
      await queue.add('job', { n }, { delay: n % 5 ? 0 : 15000 }) // the delayed jobs keep the queue from being empty at the cutover
      const key = `key:${n * 7919 * 5 % keys}`
      if (connection === source) await (n % 2 ? client.del(key) : client.set(key, `changed by job ${n}`))
      await sleep(20)
    }
  })()
  return { queue, worker, stopProducer: () => { producing = false; return producer } }
}

/**
 * Compares all keys outside the queue, without relying on the importer.
 * @param {InstanceType<typeof Redis>[]} clients
 */
async function compareKeys(clients) {
  for (let n = 0; n < keys; n += 1000) {
    const [want, got] = await Promise.all(clients.map(client => client.pipeline(makePage(n).map(c => c.read)).exec()))
    assert.deepStrictEqual(got, want)
  }
  log(`all ${keys} keys are equal, or deleted on both servers`)
}

async function main() {
  await start('redis-server', ['--bind', host, '--port', `${source.port}`, '--save', '', '--dir', dir]).waitFor('Ready to accept')
  await start(starling, ['dev', 'run', '--nodes', '1', '--port-base', `${portBase}`, '--dir', `${dir}/nodes`]).waitFor('^ready')
  const [from, to] = [new Redis(source), new Redis(target)]
  for (let n = 0; n < keys; n += 1000) await from.pipeline(makePage(n).map(c => c.write)).exec()
  log(`Redis has ${await from.dbsize()} keys`)

  const before = startApplication(source)
  const importer = start(starling, ['import', startProxy(portBase + 71, source), '--to', startProxy(portBase + 72, target), '--follow'], log)
  const sample = Array.from({ length: 100 }, (_, i) => `key:${i}`)
  while (importer.child.exitCode === null && await to.exists(sample) < sample.length / 2) await sleep(200)
  breakConnections() // halfway through the copy
  await importer.waitFor('ready to cut over|verifying: \\d{3},')
  breakConnections() // after it has verified all keys or 100,000 of them, so that it misses changes to those
  await importer.waitFor('ready to cut over')
  await importer.waitFor('following: lag [0-4]\\.')

  const stopped = Date.now()
  await Promise.all([before.stopProducer(), before.worker.close()])
  const waiting = runs.filter(n => n === 0).length
  log(`the writers have stopped, with ${waiting} of ${runs.length} jobs still queued`)
  importer.child.kill('SIGUSR1')
  assert.strictEqual((await importer.exited)[0], 0, 'the import failed')
  const after = startApplication(target)
  await once(after.worker, 'completed')
  const outage = (Date.now() - stopped) / 1000
  log(`the first job finished on Starling ${outage} s after the writers began to stop`)

  await sleep(2000)
  await after.stopProducer()
  const countQueued = () => after.queue.getJobCountByTypes('waiting', 'delayed', 'active')
  for (let i = 0; i < 120 && await countQueued(); i++) await sleep(1000)
  await after.worker.close()
  log(`${runs.length} jobs: ${runs.filter(n => n === 0).length} lost, ${runs.filter(n => n > 1).length} repeated`)
  await compareKeys([from, to])
  assert(waiting > 0, 'the queue was empty at the cutover')
  assert(runs.every(n => n === 1) && !await countQueued(), 'not every job ran exactly once')
  assert(outage < maxOutageSeconds, `the writers were stopped for more than ${maxOutageSeconds} s`)
  log('passed')
}

/** @param {unknown} error */
async function finish(error) {
  if (error) console.error(error)
  console.error = () => {} // the clients would report that their servers have stopped
  for (const child of children.reverse()) if (child.kill()) await once(child, 'exit')
  fs.rmSync(dir, { recursive: true, force: true })
  process.exit(error ? 1 : 0)
}

for (const event of ['uncaughtException', 'SIGINT', 'SIGTERM']) process.once(event, finish)
main().then(finish, finish)
