// A stock js-libp2p peer: node peer.mjs noise|tls ADDRESS NAMESPACE KEY VALUE [AES KEY IN HEX]
// It identifies and pings the node, sets and gets a key in Taubyte's command format, and prints the answers as JSON.
import { createCipheriv, createDecipheriv, randomBytes } from 'node:crypto'
import { noise } from '@chainsafe/libp2p-noise'
import { yamux } from '@chainsafe/libp2p-yamux'
import { identify } from '@libp2p/identify'
import { ping } from '@libp2p/ping'
import { tcp } from '@libp2p/tcp'
import { tls } from '@libp2p/tls'
import { multiaddr } from '@multiformats/multiaddr'
import { decode, encode } from 'cborg'
import { createLibp2p } from 'libp2p'

const [security, address, namespace, key, value, secretHex] = process.argv.slice(2)
const secret = secretHex && Buffer.from(secretHex, 'hex')
const protocol = `/raft/v1${namespace}`

function seal (body) {
  const nonce = randomBytes(12)
  const cipher = createCipheriv('aes-256-gcm', secret, nonce)
  return { data: Buffer.concat([nonce, cipher.update(encode(body)), cipher.final(), cipher.getAuthTag()]) }
}

function unseal ({ data }) {
  const cipher = createDecipheriv('aes-256-gcm', secret, data.subarray(0, 12)).setAuthTag(data.subarray(-16))
  return decode(Buffer.concat([cipher.update(data.subarray(12, -16)), cipher.final()]))
}

async function command (connection, name, body) {
  const payload = encode(new Map([[16, name], [64, secret ? seal(body) : body]]))
  const header = Buffer.alloc(14)
  header.set([0x01, 0xec, 1, 0])
  header.writeBigUInt64LE(BigInt(payload.length), 5)
  const stream = await connection.newStream(protocol)
  stream.send(Buffer.concat([header, payload]))
  const parts = []
  for await (const part of stream) parts.push(part.subarray())
  await stream.close()
  const answer = decode(Buffer.concat(parts).subarray(14))
  return secret && !answer.error ? unseal(answer) : answer
}

const node = await createLibp2p({
  transports: [tcp()],
  connectionEncrypters: [{ noise, tls }[security]()],
  streamMuxers: [yamux()],
  services: { identify: identify({ runOnConnectionOpen: false }), ping: ping() },
  connectionMonitor: { enabled: false } // its pings would compete with ours for the single ping stream
})
try {
  const options = { signal: AbortSignal.timeout(60_000) }
  const connection = await node.dial(multiaddr(address), options)
  const { protocols } = await node.services.identify.identify(connection, options)
  await node.services.ping.ping(connection.remotePeer, options)
  const set = await command(connection, 'set', { key, value: Buffer.from(value), timeout: 30_000 })
  const get = await command(connection, 'get', { key, barrier: 30e9 })
  if (get.value) get.value = Buffer.from(get.value).toString()
  console.log(JSON.stringify({ advertised: protocols.includes(protocol), set, get }))
} finally {
  await node.stop()
}
