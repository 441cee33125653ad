// The clients of the scripts that call every method of the unmodified npm SDK outside a sandbox, and the check that they do.
// Their arguments: API key, the base URL of a node outside the region `eu`, and those of two nodes in it.
// Everything is made in `eu`, so the first node owns none of it. Only calls through that node count: the others are witnesses.
import assert from 'node:assert/strict'
import { randomBytes } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { createRequire } from 'node:module'
import { basename, dirname, join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { isDeepStrictEqual } from 'node:util'

// The SDK lives in a folder of its own, outside this tree.
const require = createRequire(`${process.env.ATOLL_NODE_MODULES}/`)
export const sdk = require('@daytonaio/sdk')

export const [KEY, FAR, SECOND, THIRD] = process.argv.slice(2)
export const REGION = 'eu'
const SCRIPT = basename(process.argv[1], '.mjs')
// Nobody else's, not even that of an earlier run which failed.
export const NAME = `${SCRIPT.replace('_', '-')}-${randomBytes(6).toString('hex')}`
const PATIENCE_MS = 60_000
// Which script fails if a method, or one of a class, is not called. For all the rest it is `control`.
const CALLED_BY = {
  VolumeService: 'volumes',
  SecretService: 'secret_service',
  'Sandbox.updateSecrets': 'secret_service',
  SnapshotService: 'snapshots',
  WarmPoolService: 'snapshots',
}

const called = new Set()
const originals = new WeakMap()
const isService = (value) => value?.constructor?.name.endsWith('Service')
const client = (base) => new sdk.Daytona({ apiKey: KEY, apiUrl: `${base}/api`, target: REGION })
export const [far, two, three] = [watched(client(FAR)), client(SECOND), client(THIRD)]

/** Hands on, and notes which methods are called: of it, of its services, and of the sandboxes that they give. */
export function watched(of) {
  const label = typeof of === 'function' ? of.name : of.constructor.name
  const watch = (value) => (value instanceof sdk.Sandbox || isService(value) ? watched(value) : value)
  const proxy = new Proxy(of, {
    get(target, name) {
      if (typeof target[name] !== 'function' || name === 'constructor') return watch(target[name])
      return (...given) => {
        called.add(`${label}.${name === Symbol.asyncDispose ? '[Symbol.asyncDispose]' : name}`)
        const answer = target[name](...given.map((each) => originals.get(each) ?? each))
        return answer instanceof Promise ? answer.then(watch) : answer
      }
    },
  })
  originals.set(proxy, of)
  return proxy
}

/** What a witness says, without the SDK: its setters remember what they were given, whatever the answer. */
export async function api(path, method = 'GET') {
  const answer = await fetch(`${SECOND}/api${path}`, { method, headers: { authorization: `Bearer ${KEY}` } })
  const body = await answer.text()
  assert.ok(answer.ok, `${method} ${path}: ${answer.status} ${body}`)
  return JSON.parse(body || 'null')
}

export async function until(look, expected) {
  const deadline = Date.now() + PATIENCE_MS
  for (let seen; !isDeepStrictEqual((seen = await look()), expected); await sleep(50)) {
    if (Date.now() > deadline) assert.deepEqual(seen, expected)
  }
}

export async function said(sandbox, command) {
  assert.equal(sandbox.target, REGION)
  const ran = await sandbox.process.executeCommand(command)
  assert.equal(ran.exitCode, 0, ran.result)
  return ran.result.trim()
}

export async function deleted(sandbox, remove = () => sandbox.delete()) {
  await remove()
  await assert.rejects(two.get(sandbox.id), sdk.DaytonaNotFoundError)
}

/** At run time private methods are like all others: the SDK's declarations say which are public. */
function methods(name) {
  const file = join(dirname(require.resolve('@daytonaio/sdk')), `${name.replace(/Service$/, '')}.d.ts`)
  const body = readFileSync(file, 'utf8').split(`export declare class ${name} `)[1].split('\n}\n')[0]
  const found = [...body.matchAll(/^    (?:static )?(?!constructor)([\w.[\]]+)[<(]/gm)].map(([, method]) => `${name}.${method}`)
  assert.ok(found.length > 0, `${file} declares no method`)
  return found
}

export function finish() {
  const services = Object.values(two).filter(isService).map((service) => service.constructor.name)
  const offered = new Set(['Daytona', 'Sandbox', ...services].flatMap(methods))
  const due = [...offered].filter((method) => (CALLED_BY[method] ?? CALLED_BY[method.split('.')[0]] ?? 'control') === SCRIPT)
  assert.ok(due.length > 0)
  assert.deepEqual(due.filter((method) => !called.has(method)), [])
  console.log(`all ${due.length} methods of ${SCRIPT}`)
  console.log('STORY COMPLETE')
  process.exit(0)
}
