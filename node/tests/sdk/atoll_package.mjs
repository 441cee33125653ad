// Compiles Atoll's TypeScript package and uses it with the Daytona SDK. Arguments: an API key and a node's base URL.
import assert from 'node:assert/strict'
import { execFileSync } from 'node:child_process'
import { createRequire } from 'node:module'
import { fileURLToPath } from 'node:url'

const require = createRequire(`${process.env.ATOLL_NODE_MODULES}/`)
const source = fileURLToPath(new URL('../../../sdk/typescript', import.meta.url))
execFileSync('node', [require.resolve('typescript/bin/tsc'), '--project', source], { stdio: 'inherit' })
const { Atoll } = require(source)
const { Daytona } = require('@daytonaio/sdk')

const [key, node] = process.argv.slice(2)
Object.assign(process.env, { DAYTONA_API_KEY: key, DAYTONA_API_URL: `${node}/api`, DAYTONA_TARGET: 'eu' })
const atoll = new Atoll()
const sandbox = await new Daytona().create()

await sandbox.process.executeCommand('printf working >/tmp/state')
const good = await atoll.createCheckpoint(sandbox)
await sandbox.process.executeCommand('printf broken >/tmp/state')
await atoll.restoreCheckpoint(sandbox, good)
assert.equal((await sandbox.process.executeCommand('cat /tmp/state')).result, 'working')

await atoll.setService(sandbox, 'job', { command: 'sleep 600' })
assert.equal((await atoll.getService(sandbox, 'job', { wait: 20 })).state, 'ready')
assert.equal(await atoll.deleteService(sandbox, 'job'), undefined)

await atoll.setEgressPolicy(sandbox, { default: 'deny', log: true })
await atoll.setEgressPolicy(sandbox, { rules: ['allow example.org'] })
assert.deepEqual(await atoll.getEgressPolicy(sandbox), { rules: ['allow example.org'], default: 'deny', log: true })

await assert.rejects(atoll.deleteCheckpoint(sandbox, '..'), TypeError)
await assert.rejects(atoll.deleteCheckpoint(sandbox, `${good.id}?`), { statusCode: 404, code: 'NOT_FOUND' })
assert.deepEqual(await atoll.listCheckpoints(sandbox.id), [good])
await sandbox.delete()
console.log('STORY COMPLETE')
