// Volumes by the unmodified npm SDK. See clients.mjs.
import assert from 'node:assert/strict'
import { NAME, deleted, far, finish, said, three, two } from './clients.mjs'

// The SDK names no region for a volume, so it is in that of the node which is asked.
const volume = await two.volume.get(NAME, true)
assert.equal((await far.volume.get(NAME, true)).id, volume.id)
assert.equal((await far.volume.list()).find((listed) => listed.id === volume.id)?.name, NAME)
const writer = await far.create({ volumes: [{ volumeId: volume.id, mountPath: '/home/daytona/data' }] })
await writer.fs.uploadFile(Buffer.from('shared'), '/home/daytona/data/part/file')
const reader = await three.create({ volumes: [{ volumeId: NAME, mountPath: '/data', subpath: 'part' }] })
assert.equal(await said(reader, 'cat /data/file'), 'shared')
await assert.rejects(far.volume.delete(volume), /in use/)
await Promise.all([deleted(writer), deleted(reader)])
await far.volume.delete(volume)
await assert.rejects(three.volume.get(NAME), /not found/)

// This one is the far node's own, and those of the other region own nothing of it.
const other = await far.volume.create(NAME)
assert.notEqual(other.id, volume.id)
assert.equal((await three.volume.get(NAME)).id, other.id)
await two.volume.delete(other)
assert.ok(!(await far.volume.list()).some((listed) => listed.id === other.id))
finish()
