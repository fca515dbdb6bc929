// @ts-check
// The ioredis client. See startScriptClient for its arguments and protocol.
const fs = require('fs')
const readline = require('readline')
const { Redis, Cluster } = require('ioredis')

const [mode, password, ca, ...ports] = process.argv.slice(2)
const nodes = ports.map(port => ({ host: '127.0.0.1', port: Number(port) }))
const tls = password ? { ca: fs.readFileSync(ca) } : undefined
const options = { connectTimeout: 2000, socketTimeout: 2000, password, tls }
const client = mode === 'cluster'
  ? new Cluster(nodes, { redisOptions: options })
  : new Redis({
    ...options, name: 'mymaster', sentinels: nodes, sentinelCommandTimeout: 1000,
    sentinelPassword: password, sentinelTLS: tls, enableTLSForSentinelMode: Boolean(tls),
  })
client.on('error', () => {}) // the commands report their own errors

/** @param {string} match */
async function countKeys(match) {
  let count = 0
  for (const node of client instanceof Cluster ? client.nodes('master') : [client]) {
    for await (const keys of node.scanStream({ match })) count += keys.length
  }
  return count
}

async function main() {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [verb, argument] = line.split(' ')
    console.log(JSON.stringify(await (verb === 'incr' ? client.incr(argument) : countKeys(argument)).catch(String)))
  }
  process.exit()
}

main()
