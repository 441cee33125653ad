// Every method that the unmodified npm SDK has on its client and on a sandbox itself. See clients.mjs.
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { get } from 'node:http'
import { text } from 'node:stream/consumers'
import { FAR, KEY, NAME, REGION, api, deleted, far, finish, said, sdk, three, two, until, watched } from './clients.mjs'

const HOME = '/home/daytona'
const labels = { control: NAME }
const sandbox = await far.create({ name: NAME, labels: { ...labels } })
const other = await far.create({ name: `${NAME}-2`, labels: { ...labels } })
const shown = (of = sandbox) => api(`/sandbox/${of.id}`)
const isIn = async (of, state) => assert.deepEqual([of.state, (await shown(of)).state], [state, state])
assert.deepEqual([sandbox.name, sandbox.target, sandbox.state], [NAME, REGION, 'started'])
assert.equal((await far.get(NAME)).id, sandbox.id)
const axios = watched(sdk.Daytona).createAxiosInstance()
assert.equal((await axios.get(`${FAR}/api/sandbox/${NAME}`, { headers: { authorization: `Bearer ${KEY}` } })).data.id, sandbox.id)

// lists
const names = async (client, query) => {
  const found = []
  for await (const item of client.list({ labels, limit: 1, ...query })) found.push(item.name)
  return found
}
for (const sort of ['name', 'cpu', 'memoryGib', 'diskGib', 'lastActivityAt', 'createdAt']) {
  const up = await names(far, { sort, order: 'asc' })
  const down = await names(three, { sort, order: 'desc' })
  assert.deepEqual(up, down.reverse(), sort)
  assert.deepEqual([...up].sort(), [NAME, other.name], sort)
}

// settings
assert.deepEqual(await sandbox.setLabels({ ...labels, a: 'b c' }), { ...labels, a: 'b c' })
await sandbox.setAutostopInterval(31)
await sandbox.setAutoPauseInterval(21)
await sandbox.setAutoArchiveInterval(61)
await sandbox.setAutoDeleteInterval(91)
await sandbox.setTtl(600)
const settings = await shown()
assert.deepEqual([settings.autoStopInterval, settings.autoPauseInterval, settings.autoArchiveInterval, settings.autoDeleteInterval], [31, 21, 61, 91])
assert.ok(settings.autoDestroyAt > settings.createdAt, settings.autoDestroyAt)
await sandbox.setTtl(0)
assert.equal((await shown()).autoDestroyAt, undefined)
for (const wanted of [true, false]) {
  await sandbox.updateNetworkSettings({ networkBlockAll: wanted })
  assert.equal(sandbox.networkBlockAll, wanted)
  if (sandbox.setPublic) {
    await sandbox.setPublic(wanted)
    assert.equal((await shown()).public, wanted)
  }
}
await (await two.get(sandbox.id)).setAutostopInterval(32)
await sandbox.refreshData()
assert.equal(sandbox.autoStopInterval, 32)
const before = sandbox.lastActivityAt
await sandbox.refreshActivity()
await sandbox.refreshData()
assert.ok(sandbox.lastActivityAt > before, `${sandbox.lastActivityAt} ${before}`)

// what it is and uses
assert.deepEqual([await sandbox.getUserHomeDir(), await sandbox.getUserRootDir(), await sandbox.getWorkDir()], [HOME, HOME, HOME])
assert.ok((await sandbox.getMetricsLatest()).memTotal > 0)
assert.ok((await sandbox.getMetrics()).length >= 1)
await sandbox.updateEnv({ LATER: 'yes' })
assert.equal(await said(sandbox, 'echo $LATER'), 'yes')
await said(sandbox, "mkdir /tmp/site && cd /tmp/site && echo 'def greet(): pass' > main.py && printf served > index.html")
const lsp = await sandbox.createLspServer('python', '/tmp/site')
await lsp.start()
await lsp.didOpen('/tmp/site/main.py')
assert.deepEqual((await lsp.documentSymbols('/tmp/site/main.py')).map((symbol) => symbol.name), ['greet'])
await lsp.stop()

// ways in
// Not every resolver knows *.localhost: the node's address is dialled and the preview named in the Host header.
const preview = async (url, headers) => {
  const [answer] = await once(get(FAR, { headers: { host: new URL(url).host, ...headers } }), 'response')
  return [answer.statusCode, await text(answer)]
}
await said(sandbox, "python3 -m http.server -d /tmp/site 3000 >/dev/null 2>&1 & timeout 60 sh -c 'until curl -s localhost:3000; do sleep 0.1; done'")
const link = await sandbox.getPreviewLink(3000)
assert.deepEqual(await preview(link.url, { 'x-daytona-preview-token': link.token }), [200, 'served'])
const signed = await sandbox.getSignedPreviewUrl(3000, 60)
assert.deepEqual(await preview(signed.url), [200, 'served'])
await sandbox.expireSignedPreviewUrl(3000, signed.token)
assert.equal((await preview(signed.url))[0], 401)
const access = await sandbox.createSshAccess(5)
assert.ok((await sandbox.validateSshAccess(access.token)).valid)
await sandbox.revokeSshAccess(access.token)
assert.ok(!(await sandbox.validateSshAccess(access.token)).valid)
const form = new FormData()
form.set('file', new Blob(['by link']), 'file')
assert.equal((await fetch(await sandbox.uploadUrl('/tmp/by-link'), { method: 'POST', body: form })).status, 200)
const url = await sandbox.downloadUrl('/tmp/by-link')
assert.ok(url.startsWith(FAR), url)
assert.equal(await (await fetch(url)).text(), 'by link')
await sandbox.rotateSigningKey()
assert.equal(await (await fetch(await sandbox.downloadUrl('/tmp/by-link'))).text(), 'by link')
assert.equal((await fetch(url)).status, 401)

// another size
await sandbox.resize({ cpu: 2, memory: 2 })
assert.deepEqual([sandbox.cpu, sandbox.memory, sandbox.state], [2, 2, 'started'])
await assert.rejects(sandbox.resize({ disk: 1 }), /grow/)

// copies of its disk
await said(sandbox, `echo kept > ${HOME}/kept`)
for (const method of ['createSnapshot', '_experimental_createSnapshot']) {
  const name = `${NAME}-${method.replaceAll('_', '').toLowerCase()}`
  await sandbox[method](name)
  const copy = await far.create({ snapshot: name })
  assert.equal(await said(copy, `cat ${HOME}/kept`), 'kept')
  await deleted(copy)
  await far.snapshot.delete(await far.snapshot.get(name))
}
for (const method of ['fork', '_experimental_fork']) {
  for (const forked of [(params) => sandbox[method](params), (params) => far[method](sandbox, params)]) {
    const fork = await forked({ name: `${NAME}-fork` })
    assert.deepEqual([fork.name, await said(fork, `cat ${HOME}/kept`)], [`${NAME}-fork`, 'kept'])
    await deleted(fork)
  }
}

// its life
await sandbox.pause()
await isIn(sandbox, 'paused')
await sandbox.start()
await isIn(sandbox, 'started')
await sandbox.stop()
await isIn(sandbox, 'stopped')
const disk = sandbox.disk + 1
await sandbox.resize({ cpu: 1, memory: 1, disk })
await sandbox.waitForResizeComplete()
assert.deepEqual([sandbox.cpu, sandbox.disk, sandbox.state], [1, disk, 'stopped'])
await sandbox.archive()
await until(async () => (await shown()).state, 'archived')
await sandbox.start()
await sandbox.recover()
assert.deepEqual([sandbox.state, await said(sandbox, `cat ${HOME}/kept`)], ['started', 'kept'])
await deleted(sandbox)

// the same by the client, and waiting for what somebody else has asked for
await far.stop(other)
await isIn(other, 'stopped')
await api(`/sandbox/${other.id}/start`, 'POST')
await other.waitUntilStarted()
await isIn(other, 'started')
await api(`/sandbox/${other.id}/stop`, 'POST')
await other.waitUntilStopped()
await isIn(other, 'stopped')
await far.start(other)
assert.deepEqual([other.state, await said(other, 'echo again')], ['started', 'again'])
await deleted(other, () => far.delete(other))

// a client that is disposed of no longer listens for events
assert.equal(far.eventDispatcher.isConnected, true)
await far[Symbol.asyncDispose]()
assert.equal(far.eventDispatcher.isConnected, false)
finish()
