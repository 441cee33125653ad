// Tests the main flows of the unmodified TypeScript SDK 2. v2.py calls every method of API v2.
// Arguments: the API key and the base URLs of nodes, of which the first is used.
import assert from 'node:assert/strict'
import { once } from 'node:events'
import { mkdtempSync, readFileSync, writeFileSync } from 'node:fs'
import { get } from 'node:http'
import { createRequire } from 'node:module'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { after, before, test } from 'node:test'
import { setTimeout as sleep } from 'node:timers/promises'

const require = createRequire(`${process.env.ATOLL_SECOND_NODE_MODULES}/`)
const { Daytona, DaytonaNotFoundError } = require('@daytona/sdk')
const { ImageBuilder, NotSupportedError } = require('@daytona/sdk/v2')

const [apiKey, node] = process.argv.slice(2)
process.env.DAYTONA_V2_API_URL = `${node}/api/v2`
const root = new Daytona({ apiKey })
const daytona = root.v2
const NAME = `typescript-${process.pid}`
const directory = mkdtempSync(join(tmpdir(), 'v2-'))
let sandbox

const output = async (target, command) => (await target.exec(command)).output
const values = (page, field) => page.items.map((item) => item[field])

async function until(condition) {
  for (const deadline = Date.now() + 60_000; !(await condition()); await sleep(50)) assert.ok(Date.now() < deadline, `${condition}`)
}

/** Connects to the node's address, because not every resolver knows the preview domain. */
async function previewStatus(url, headers = {}) {
  const request = get(url, { hostname: new URL(node).hostname, headers: { host: new URL(url).host, ...headers } })
  const [response] = await once(request, 'response')
  return response.resume().statusCode
}

before(async () => {
  sandbox = await daytona.create({ name: NAME, labels: { test: NAME }, env: { A: 'a' }, persistent: true })
  await sandbox.wait()
})

after(() => root.close())
process.on('exit', (code) => code || console.log('STORY COMPLETE'))

test('lists and settings', async () => {
  assert.equal((await daytona.get(sandbox.id)).state, 'started')
  assert.equal((await daytona.findByName(NAME))[0].id, sandbox.id)
  assert.ok((await Array.fromAsync(daytona.iter())).some(({ id }) => id === sandbox.id))
  assert.deepEqual(values(await daytona.search({ labels: { test: NAME } }), 'id'), [sandbox.id])
  assert.equal((await sandbox.setLabels({ x: 'y' })).x, 'y')
  assert.equal((await sandbox.updateLifecyclePolicy({ idleExpirySeconds: 600, onIdleTimeout: 'stop' })).idleExpirySeconds, 600)
  await sandbox.updateEnv({ B: 'b' })
  assert.equal(await output(sandbox, 'echo $A$B'), 'ab\n')
  assert.ok((await sandbox.metrics()).memoryTotalBytes > 0)
  const { etag } = await sandbox.getNetworkPolicy()
  const blocked = await sandbox.updateNetworkPolicy({ blockAll: true }, { ifMatch: etag })
  assert.equal(blocked.desired.blockAll, true)
  await sandbox.resetNetworkPolicy({ ifMatch: blocked.etag })
})

test('commands and sessions', async () => {
  const result = await sandbox.exec('pwd; echo é >&2; exit 3', { cwd: '/tmp' })
  assert.deepEqual([result.exitCode, result.stdout, result.stderr], [3, '/tmp\n', 'é\n'])
  assert.equal(await output(sandbox, { argv: ['printf', '%s|', 'a b', 'c'] }), 'a b|c|')
  assert.equal((await sandbox.exec('sleep 60', { executionTimeoutSeconds: 1 })).reason, 'timed_out')

  const cat = await sandbox.process.start('cat', { stdin: 'open' })
  await cat.writeStdin('one\n')
  await cat.closeStdin()
  const events = await Array.fromAsync(cat.streamLogs())
  assert.deepEqual([events.map(({ frame }) => frame?.data).join(''), events.at(-1).type], ['one\n', 'eof'])
  const sleeper = await sandbox.process.start('sleep 60', { tag: 'mine' })
  assert.deepEqual(values(await sandbox.process.list({ tag: 'mine' }), 'id'), [sleeper.id])
  await sleeper.kill({ signal: 'KILL' })
  assert.equal((await sleeper.wait()).signal, 'KILL')

  const session = await sandbox.process.createSession({ env: { S: 's' } })
  await session.run('cd /usr; X=1')
  assert.equal((await session.run('echo $PWD $X $S')).output, '/usr 1 s\n')
  await session.delete()
})

test('terminals', async () => {
  const { handle, connection } = await sandbox.pty.attach('read word; stty size; echo said $word; exit 5')
  await handle.resize(91, 21)
  connection.write('hello\n')
  assert.match(Buffer.concat(await Array.fromAsync(connection.readable)).toString(), /21 91\s+said hello/)
  assert.equal((await handle.wait()).exitCode, 5)
})

test('code interpreter', async () => {
  const run = await sandbox.runCode("x = 20\nprint('p')\nx + 1")
  assert.deepEqual([run.logs.stdout, run.results[0].text], ['p\n', '21'])
  const context = await sandbox.interpreter.createContext({ language: 'python' })
  assert.equal((await context.run('x')).error.name, 'NameError')
  await context.close()
})

test('files', async () => {
  const { fs } = sandbox
  const [bytes, changed] = [Uint8Array.from({ length: 256 }, (_, byte) => byte), []]
  await fs.mkdir('/tmp/d')
  const watcher = await fs.watchDir('/tmp/d', ({ name }) => void changed.push(name))
  await fs.writeText('/tmp/d/é +%', 'one\ntwo\n')
  await until(() => changed.includes('é +%'))
  await watcher.stop()
  assert.deepEqual(values(await fs.grep('/tmp/d', 'two'), 'line'), [2])
  await fs.writeMany({ '/tmp/d/a': bytes })
  const { files, errors } = await fs.readMany(['/tmp/d/a', '/tmp/d/missing'])
  assert.deepEqual([[...files['/tmp/d/a']], errors.map(({ path }) => path)], [[...bytes], ['/tmp/d/missing']])
  await fs.move('/tmp/d/a', '/tmp/d/b')
  await fs.chmod('/tmp/d/b', { mode: '0600' })
  assert.equal((await fs.stat('/tmp/d/b')).permissions, '0600')
  assert.deepEqual(values(await fs.list('/tmp/d'), 'name').sort(), ['b', 'é +%'])
  const local = join(directory, 'local')
  await fs.downloadFile('/tmp/d/é +%', local)
  assert.equal(readFileSync(local, 'utf8'), 'one\ntwo\n')
  await fs.uploadFile(local, '/tmp/d/up')
  assert.equal(await (await fetch(await fs.presignedDownloadUrl('/tmp/d/up'))).text(), 'one\ntwo\n')
  await fs.remove('/tmp/d', { recursive: true })
  await assert.rejects(fs.readText('/tmp/d/up'), { code: 'FILE_NOT_FOUND' })
})

test('git', async () => {
  const { git } = sandbox
  await git.init('/tmp/origin', { bare: true, initialBranch: 'main' })
  await git.init('/tmp/work', { initialBranch: 'main' })
  await sandbox.fs.writeText('/tmp/work/a', 'a')
  await git.add('/tmp/work', ['a'])
  const { hash } = await git.commit('/tmp/work', 'first', { author: 'Test', email: 'test@example.org' })
  await git.addRemote('/tmp/work', 'origin', '/tmp/origin')
  await git.push('/tmp/work', { remote: 'origin', branch: 'main', setUpstream: true })
  await git.clone('/tmp/origin', { path: '/tmp/clone' })
  await git.pull('/tmp/clone')
  assert.deepEqual(values(await git.history('/tmp/clone'), 'hash'), [hash])
  await git.createBranch('/tmp/clone', 'topic')
  await git.checkoutBranch('/tmp/clone', 'topic')
  assert.equal((await git.status('/tmp/clone')).currentBranch, 'topic')
})

test('previews', async () => {
  const { ports } = sandbox
  await sandbox.process.start('python3 -m http.server 3000')
  await until(() => ports.isInUse(3000))
  const { url, token } = await ports.previewLink(3000)
  assert.deepEqual([await previewStatus(url), await previewStatus(url, { 'X-Daytona-Preview-Token': token })], [401, 200])
  assert.equal(await previewStatus((await ports.signedPreviewLink(3000)).url), 200)
  await ports.expose(3000, { public: true })
  await until(async () => (await previewStatus(url)) === 200)
})

test('lifecycle, forks and snapshots', async () => {
  await sandbox.exec('echo kept > ~/kept')
  for (const [action, state] of Object.entries({ pause: 'paused', resume: 'started', stop: 'stopped', start: 'started' })) {
    await sandbox[action]()
    assert.equal(sandbox.state, state)
  }
  const { id } = await sandbox.createSnapshot(NAME)
  assert.equal((await daytona.snapshots.get(id, { wait: 'ready' })).status, 'ready')
  for (const copy of [await sandbox.fork(), await daytona.createFromSnapshot(id)]) {
    assert.equal(await output(await copy.wait(), 'cat ~/kept'), 'kept\n')
    await copy.delete()
  }
  await daytona.snapshots.delete(id)
})

test('builds', async () => {
  const local = join(directory, 'given')
  writeFileSync(local, NAME)
  const builder = ImageBuilder.fromRegistry('atoll-base').addLocalFile(local, '/given').runCommands('cat /given')
  const built = await daytona.createFromBuild(builder)
  assert.equal(await output(await built.wait(), 'cat /given'), NAME)
  assert.match(await built.buildLogs(), new RegExp(NAME))
  await built.delete()
})

test('volumes and secrets', async () => {
  const volume = await daytona.volumes.get(NAME, { create: true })
  await daytona.secrets.set(NAME, 'hidden', { allowedDomains: ['api.example.org'] })
  const volumes = [{ volumeId: volume.id, mountPath: '/data' }]
  const writer = await daytona.create({ volumes, secrets: [{ name: NAME, env: 'KEY' }] })
  await (await writer.wait()).exec('echo $KEY > /data/key')
  await assert.rejects(daytona.volumes.delete(volume.id), { code: 'CONFLICT' })
  await writer.delete()
  const reader = await daytona.create({ volumes })
  assert.match(await output(await reader.wait(), 'cat /data/key'), /^dtn_secret_/)
  await reader.delete()
  await daytona.secrets.delete(NAME)
  await until(() => daytona.volumes.delete(volume.id).then(() => true, ({ code }) => assert.equal(code, 'CONFLICT')))
})

test('deletion and errors', async () => {
  await sandbox.delete()
  await assert.rejects(daytona.get(sandbox.id), DaytonaNotFoundError)
  await assert.rejects(daytona.create('missing'), { code: 'IMAGE_NOT_FOUND' })
  await assert.rejects(daytona.createGpu('atoll-base'), NotSupportedError)
})
