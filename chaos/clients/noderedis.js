// @ts-check
// The node-redis client. See startScriptClient for its arguments and protocol.
const fs = require('fs')
const readline = require('readline')
const { createSentinel } = require('@redis/client')

const [password, ca, ...ports] = process.argv.slice(3)
const tls = password ? { tls: true, ca: fs.readFileSync(ca) } : {}
const options = { password, pingInterval: 1000, socket: { connectTimeout: 2000, socketTimeout: 2000, ...tls } }
const client = createSentinel({
  name: 'mymaster', sentinelRootNodes: ports.map(port => ({ host: '127.0.0.1', port: Number(port) })),
  nodeClientOptions: { password, socket: tls }, sentinelClientOptions: options,
})
client.on('error', () => {}) // the commands report their own errors

/** @param {string} pattern */
async function countKeys(pattern) {
  return (await client.keys(pattern)).length
}

async function main() {
  await client.connect()
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [verb, argument] = line.split(' ')
    console.log(JSON.stringify(await (verb === 'incr' ? client.incr(argument) : countKeys(argument)).catch(String)))
  }
  process.exit()
}

main()
