// The API of the JavaScript SDK 0.6.0 against a running agent.

import assert from 'node:assert/strict'
import { createHash, createPrivateKey, hkdfSync, X509Certificate } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { ed25519 } from '@noble/curves/ed25519'
import { DstackClient, DstackClientV0 } from '@phala/dstack-sdk'

const said = (text) => console.log(`js 0.6  ${text}`)
const hex = (bytes) => Buffer.from(bytes).toString('hex')
const prefixed = (...parts) => Buffer.concat(parts.flatMap((part) => [Buffer.of(0, 0, 0, Buffer.byteLength(part)), Buffer.from(part)]))
const appKey = Buffer.from(JSON.parse(readFileSync(process.env.CONFORMANCE_APP_KEYS)).k256_key, 'hex')
const [client, old] = [new DstackClient(), new DstackClientV0()]

const info = await client.info()
assert.equal(hex(info.app_id), process.env.CONFORMANCE_APP_ID)
assert.equal(hex(info.compose_hash), createHash('sha256').update(info.app_compose).digest('hex'))
assert.equal((await old.info()).tcb_info.app_compose, info.app_compose)
assert.ok(Buffer.from((await client.attest(Buffer.from('report data of js'))).attestation).includes('report data of js'))
const issued = await client.issueCert({ subject: 'v1.example', altNames: ['v1.example'] })
const [leaf, appCa] = issued.certificate_chain.map((pem) => new X509Certificate(pem))
assert.ok(leaf.checkPrivateKey(createPrivateKey(issued.key)) && leaf.checkHost('v1.example') && leaf.verify(appCa.publicKey))
assert.ok(appCa.verify(new X509Certificate(readFileSync(process.env.CONFORMANCE_ROOT_CA)).publicKey))
said('v1 info, attest, issueCert')

await Promise.all(
  Array.from({ length: 64 }, async (_, i) => {
    const domain = `schlüssel/${i}`
    const { key, public_key } = await client.getKey(domain, 'ed25519')
    assert.equal(hex(key), hex(hkdfSync('sha256', appKey, 'dstack-guest-v1', prefixed('dstack-guest-v1-key', 'ed25519', domain), 32)))
    assert.deepEqual(public_key, ed25519.getPublicKey(key))
  }),
)
await assert.rejects(client.getKey('wallet/eth', 'mainnet'), /algorithm/)
said('64 calls of v1 getKey at once derive as specified; a call written for 0.5 fails')

for (const getKey of [client.getKey.bind(client, 'a', 'secp256k1'), old.getKey.bind(old, 'a', '', 'secp256k1')]) {
  assert.deepEqual(await getKey(0, 0), await getKey())
  // The status shows that the agent refused, and not the SDK after it had received a key.
  await assert.rejects(getKey(7), /400.*epoch/)
  await assert.rejects(getKey(undefined, 1), /400.*epoch/)
}
said('getKey of v0 and v1 serves epoch 0 and refuses later ones')
