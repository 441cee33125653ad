// Secrets by the unmodified npm SDK. See clients.mjs.
import assert from 'node:assert/strict'
import { NAME, deleted, far, finish, said, three, two, until } from './clients.mjs'

const made = await far.secret.create({ name: NAME, value: 'hush', hosts: ['api.example.org'] })
assert.match(made.placeholder, /^dtn_secret_/)
await assert.rejects(two.secret.create({ name: NAME, value: 'hush' }), /already exists/)
const sandbox = await far.create({ secrets: { KEY: NAME } })
assert.equal(await said(sandbox, 'echo $KEY'), made.placeholder)
await sandbox.updateSecrets({})
await until(() => said(sandbox, 'echo $KEY'), '')
await deleted(sandbox)
const changed = await far.secret.update(made.id, { hosts: ['*.example.org'] })
assert.deepEqual([changed.name, changed.hosts], [NAME, ['*.example.org']])
for (const client of [far, three]) assert.deepEqual(await client.secret.get(made.id), changed)
assert.deepEqual((await far.secret.list({ name: NAME })).items, [changed])
await far.secret.delete(made.id)
assert.equal((await three.secret.list({ name: NAME })).total, 0)
finish()
