// A stand-in for the JavaScript SDK 0.6.0, under its names: the requests that it sends and the answers that it accepts.
// It is not upstream's code. Like the SDK it uses the HTTP client of Node.js. Source: dstack/0.6.7.md §10.4, dstack/guest-api.md §7.

import assert from 'node:assert/strict'
import { once } from 'node:events'
import http from 'node:http'
import { json } from 'node:stream/consumers'

function text(value) {
  assert.equal(typeof value, 'string')
  return value
}

function bytes(value) {
  assert.match(value, /^([0-9a-f]{2})*$/i)
  return Uint8Array.from(Buffer.from(value, 'hex'))
}

const list = (decode) => (value) => value.map(decode)
/** The member may be absent, but not null. */
const optional = (decode) => (value = '') => decode(value)

/** Posts `request`, and passes each member of the answer through its decoder. */
async function post(path, request, decoders) {
  const options = { socketPath: process.env.DSTACK_SIMULATOR_ENDPOINT, path, method: 'POST', signal: AbortSignal.timeout(30000) }
  const sent = http.request({ ...options, headers: { 'Content-Type': 'application/json' } }).end(JSON.stringify(request))
  const [response] = await once(sent, 'response')
  const answer = await json(response)
  if (response.statusCode >= 300) throw new Error(`HTTP ${response.statusCode}: ${answer.error.slice(0, 300)}`)
  for (const [name, decode] of Object.entries(decoders)) answer[name] = decode(answer[name])
  return answer
}

async function key(path, request, decoders) {
  const answer = await post(path, request, { key: bytes, signature_chain: list(bytes), ...decoders })
  for (const name of ['root_epoch', 'app_epoch']) {
    assert.equal(request[name] ?? answer[name], answer[name], 'GetKey returned different epochs than requested')
  }
  return answer
}

/** The v1 API. */
export class DstackClient {
  getKey(domain, algorithm, root_epoch, app_epoch) {
    return key('/v1/GetKey', { domain, algorithm: text(algorithm), root_epoch, app_epoch }, { public_key: bytes })
  }

  issueCert({ subject, altNames }) {
    const usages = { usage_ra_tls: false, usage_server_auth: true, usage_client_auth: false, with_app_info: false }
    return post('/v1/IssueCert', { subject, alt_names: altNames, ...usages }, { key: text, certificate_chain: list(text) })
  }

  attest(data) {
    const request = { report_data: Buffer.from(data).toString('hex'), include_boottime_gpu_evidence: false }
    return post('/v1/Attest', request, { attestation: bytes })
  }

  info() {
    const identifiers = { app_id: bytes, instance_id: bytes, compose_hash: bytes, device_id: bytes }
    const others = { os_image_hash: optional(bytes), mr_aggregated: optional(bytes), app_compose: optional(text) }
    return post('/v1/Info', {}, { ...identifiers, ...others })
  }
}

/** The API of 0.5. Its other methods are those of the published SDK. */
export class DstackClientV0 {
  getKey(path = '', purpose = '', algorithm = 'secp256k1', root_epoch, app_epoch) {
    return key('/GetKey', { path, purpose, algorithm, root_epoch, app_epoch })
  }

  info() {
    return post('/Info', {}, { app_id: text, tcb_info: (value) => JSON.parse(text(value)) })
  }
}
