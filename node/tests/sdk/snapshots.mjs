// A snapshot and a warm pool of it, by the unmodified npm SDK. See clients.mjs.
import assert from 'node:assert/strict'
import { mkdtempSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { NAME, REGION, api, deleted, far, finish, said, sdk, three, two, until, watched } from './clients.mjs'

const base = (await api('/config')).defaultSnapshot
const local = join(mkdtempSync(join(tmpdir(), 'atoll-snapshots-')), 'local.txt')
writeFileSync(local, NAME)
const image = sdk.Image.base(base).addLocalFile(local, '/srv/local.txt')
const [context] = await watched(far.snapshot.constructor).processImageContext(far.objectStorageApi, image)
const snapshot = await far.snapshot.create({ name: NAME, image }, { timeout: 120 })
assert.deepEqual([snapshot.name, snapshot.state], [NAME, 'active'])
const shown = await api(`/snapshots/${snapshot.id}`)
assert.deepEqual([shown.regionIds, shown.buildInfo.contextHashes], [[REGION], [context]])
assert.equal((await far.snapshot.list(1, 100)).items.find((listed) => listed.id === snapshot.id)?.name, NAME)

// The SDK cannot deactivate.
await api(`/snapshots/${snapshot.id}/deactivate`, 'POST')
const resting = await far.snapshot.get(NAME)
assert.deepEqual([resting.id, resting.state], [snapshot.id, 'inactive'])
assert.equal((await two.snapshot.get(NAME)).state, 'inactive')
await assert.rejects(two.create({ snapshot: NAME }), /inactive/)
assert.equal((await far.snapshot.activate(resting)).state, 'active')
assert.equal((await two.snapshot.get(NAME)).state, 'active')

// Of this snapshot, so that no other trial takes its member.
const pool = await far.warmPool.create({ snapshot: NAME, pool: 1, target: REGION })
const sizes = async (client) => (await client.warmPool.list()).filter(({ id }) => id === pool.id).map((listed) => [listed.pool, listed.currentSize])
assert.deepEqual([pool.snapshot, pool.target, pool.pool], [NAME, REGION, 1])
await assert.rejects(three.warmPool.create({ snapshot: NAME, pool: 2, target: REGION }), sdk.DaytonaConflictError)
await until(() => sizes(far), [[1, 1]])
const claimed = await far.create({ snapshot: NAME })
assert.deepEqual([(await api(`/sandbox/${claimed.id}`)).warmPoolId, await said(claimed, 'cat /srv/local.txt')], [pool.id, NAME])
await deleted(claimed)
assert.equal((await far.warmPool.update(pool.id, { pool: 0 })).pool, 0)
await until(() => sizes(far), [[0, 0]])
await far.warmPool.delete(pool.id)
assert.deepEqual(await sizes(two), [])

await far.snapshot.delete(snapshot)
await assert.rejects(two.snapshot.get(NAME), sdk.DaytonaNotFoundError)
finish()
