// Calls the public methods of E2B's JavaScript SDK, and fails if one is neither called nor listed in NOT_CALLED.
import strict from 'node:assert/strict'
import { appendFileSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { createRequire } from 'node:module'
import { dirname } from 'node:path'
import { test } from 'node:test'
import { setTimeout as sleep } from 'node:timers/promises'

const require = createRequire(import.meta.url)
const { Sandbox, Template, waitForFile, waitForPort, waitForProcess, waitForURL } = require('e2b')

/** Whether the SDK is a release before 2.51. */
const IS_OLDER = process.argv[2] === 'older-javascript'
const NOT_CALLED = [
  // Atoll does not support these.
  /^Sandbox\.(getMcpToken|getMcpUrl|setPausedRetention)$/,
  // These only pass a public image's name to fromImage.
  /^TemplateBase\.from(Alpine|Arch|Bun|Debian|Fedora|Node|Python|Ubuntu)Image$/,
  // These pass a command to runCmd or setStartCmd, for a program that no built-in template has.
  /^TemplateBase\.(addMcpServer|betaDevContainerPrebuild|betaSetDevContainerStart|bunInstall)$/,
]
/** Only the type declarations say which methods are public. */
const DECLARATIONS = (IS_OLDER ? ['e2b'] : ['e2b', '@e2b/code-interpreter'])
  .map((name) => readFileSync(`${process.env.NODE_PATH}/${name}/dist/index.d.ts`, 'utf8'))
  .join('\n')
const spied = new Set()
const uncalled = new Set()

/** Assertions that do not end their test, so that one run reports every mismatch. The last test fails for them. */
const assert = {}
const mismatches = []
for (const name of ['ok', 'equal', 'deepEqual', 'rejects']) {
  assert[name] = async (...args) => {
    try {
      await strict[name](...args)
    } catch (error) {
      mismatches.push(error.stack)
    }
  }
}

/** Records the calls to the public methods of an object's class. */
function spy(object, kind) {
  const prototype = Object.getPrototypeOf(object)
  if (spied.has(prototype)) return object
  spied.add(prototype)
  const declared = DECLARATIONS.match(new RegExp(`^(export )?declare class ${kind}[ <].*?^}`, 'gms')).join()
  const names = Object.getOwnPropertyNames(prototype).filter((name) => name !== 'constructor' && declared.match(`\n +${name}[(<]`))
  assert.ok(names.length, kind)
  for (const name of names) {
    const method = prototype[name]
    uncalled.add(`${kind}.${name}`)
    prototype[name] = function (...args) {
      uncalled.delete(`${kind}.${name}`)
      return method.apply(this, args)
    }
  }
  return object
}

async function create(t, ...args) {
  const sandbox = spy(await Sandbox.create(...args), 'Sandbox')
  t.after(() => sandbox.kill())
  return sandbox
}

async function until(condition) {
  for (const deadline = Date.now() + 120_000; !(await condition()); await sleep(200)) strict.ok(Date.now() < deadline, `${condition}`)
}

async function streamInput(module, pid, data) {
  const input = module.streamInput(pid)
  await input.send(data)
  await input.close()
}

const output = async (sandbox, command, options) => (await sandbox.commands.run(command, options)).stdout.trim()

test('lifecycle', async (t) => {
  const metadata = { 'a b': 'c&d=+%é' }
  const sandbox = await create(t, { metadata })
  assert.equal((await Sandbox.list({ query: { metadata } }).nextItems())[0].sandboxId, sandbox.sandboxId)
  assert.ok((await sandbox.getMetrics())[0].memTotal > 0)
  assert.deepEqual([await sandbox.pause(), await sandbox.betaPause(), await sandbox.isRunning()], [true, false, false])
  await sandbox.connect()
  assert.ok(await (await Sandbox.connect(sandbox.sandboxId)).isRunning())
  await sandbox.updateNetwork({ denyOut: ['192.0.2.0/24'] })
  assert.deepEqual((await sandbox.getInfo()).network.denyOut, ['192.0.2.0/24'])
  await sandbox.setTimeout(1000)
  await until(async () => !(await sandbox.isRunning()))
})

test('commands', async (t) => {
  const commands = spy((await create(t)).commands, 'Commands')
  await assert.rejects(commands.run('whoami; exit 3', { user: 'root' }), { exitCode: 3, stdout: 'root\n' })
  const cat = spy(await commands.run('cat', { background: true, stdin: true }), 'CommandHandle')
  assert.equal((await commands.list())[0].pid, cat.pid)
  await cat.disconnect()
  const follower = await commands.connect(cat.pid)
  await follower.sendStdin('a')
  await (IS_OLDER ? commands.sendStdin(cat.pid, 'b') : streamInput(commands, cat.pid, 'b'))
  await follower.closeStdin()
  assert.equal((await follower.wait()).stdout, 'ab')
  assert.ok(await (await commands.run('sleep 60', { background: true })).kill())
})

test('terminals', async (t) => {
  const pty = spy((await create(t)).pty, 'Pty')
  const { pid } = await pty.create({ cols: 80, rows: 24, onData() {} })
  let screen = ''
  await pty.connect(pid, { onData: (data) => (screen += Buffer.from(data)) })
  await pty.resize(pid, { cols: 99, rows: 31 })
  await pty.sendInput(pid, Buffer.from('stty '))
  await (IS_OLDER ? pty.sendInput(pid, Buffer.from('size\n')) : streamInput(pty, pid, 'size\n'))
  await until(() => screen.includes('31 99'))
  assert.ok(await pty.kill(pid))
})

test('files', async (t) => {
  const files = spy((await create(t)).files, 'Filesystem')
  const changed = []
  await files.makeDir('d')
  const watcher = spy(await files.watchDir('d', (event) => changed.push(event.name)), 'WatchHandle')
  await files.write('d/a', 'é')
  await until(() => changed.includes('a'))
  await watcher.stop()
  await files.writeFiles([{ path: 'd/b', data: 'b' }, { path: '/app/c', data: 'c' }])
  await files.rename('d/a', 'd/z')
  assert.deepEqual((await files.list('d')).map((entry) => entry.name), ['b', 'z'])
  assert.deepEqual([await files.read('d/z'), (await files.getInfo('/app/c')).owner], ['é', 'user'])
  await files.remove('d')
  assert.equal(await files.exists('d'), false)
})

test('git', async (t) => {
  const sandbox = await create(t)
  const [git, origin, work] = [spy(sandbox.git, 'Git'), '/tmp/origin', '/tmp/work']
  await git.configureUser('Test', 'test@example.org')
  await git.dangerouslyAuthenticate({ username: 'test', password: 'password', host: 'localhost' })
  await git.init(origin, { bare: true, initialBranch: 'main' })
  await git.init(work, { initialBranch: 'main' })
  await git.remoteAdd(work, 'origin', origin)
  assert.deepEqual([await git.getConfig('user.name'), await git.remoteGet(work, 'origin')], ['Test', origin])
  await sandbox.files.write(`${work}/a`, 'committed')
  await git.add(work)
  await git.commit(work, 'first')
  await git.push(work, { remote: 'origin', branch: 'main' })
  await git.clone(origin, { path: '/tmp/clone' })
  await git.pull('/tmp/clone')
  assert.equal(await sandbox.files.read('/tmp/clone/a'), 'committed')
  await git.createBranch(work, 'topic')
  await git.checkoutBranch(work, 'main')
  await git.deleteBranch(work, 'topic')
  await sandbox.files.remove(`${work}/a`)
  await git.reset(work)
  await git.restore(work, { paths: ['a'] })
  assert.deepEqual([(await git.branches(work)).branches, (await git.status(work)).isClean], [['main'], true])
})

test('hosts and links', async (t) => {
  const { E2B_SANDBOX_URL } = process.env
  delete process.env.E2B_SANDBOX_URL
  t.after(() => Object.assign(process.env, { E2B_SANDBOX_URL }))
  const sandbox = await create(t)
  appendFileSync('hosts', `127.0.0.1 ${sandbox.getHost(49983).split(':')[0]}\n`)
  const body = new FormData()
  body.append('file', new Blob(['linked']))
  assert.equal((await fetch(await sandbox.uploadUrl('a b'), { method: 'POST', body })).status, 200)
  assert.equal(await (await fetch(await sandbox.downloadUrl('a b', { useSignatureExpiration: 600 }))).text(), 'linked')
  assert.equal(await output(sandbox, 'cat a*'), 'linked')
})

test('snapshots and forks', async (t) => {
  const sandbox = await create(t)
  await sandbox.files.write('a', 'saved')
  const { snapshotId } = await sandbox.createSnapshot()
  assert.equal((await sandbox.listSnapshots().nextItems())[0].snapshotId, snapshotId)
  const forks = IS_OLDER ? [] : await sandbox.fork()
  for (const fork of forks) t.after(() => fork.kill())
  assert.equal(forks.length, IS_OLDER ? 0 : 1)
  for (const copy of [...forks, await create(t, snapshotId)]) assert.equal(await copy.files.read('a'), 'saved')
  assert.ok(await Sandbox.deleteSnapshot(snapshotId))
})

test('template builder', async (t) => {
  const { files, steps, outputs } = require('./template.json')
  for (const [path, content] of Object.entries(files)) {
    mkdirSync(dirname(path), { recursive: true })
    writeFileSync(path, content)
  }
  const builder = spy(Template({ fileContextPath: '.' }), 'TemplateBase').fromDockerfile('FROM e2bdev/base')
  for (const [method, ...args] of steps) builder[method.replace(/_(.)/g, (_, letter) => letter.toUpperCase())](...args)
  builder.setStartCmd('sleep 2; touch up; python3 -m http.server', 'false')
  const probes = [waitForFile('up'), waitForProcess('python3'), waitForURL('http://127.0.0.1:8000')]
  builder.setReadyCmd(probes.map((probe) => probe.getCmd()).join(' && '))
  await Template.build(builder, 'steps', { onBuildLogs: (entry) => t.diagnostic(entry.message) })
  const sandbox = await create(t, 'steps')
  assert.equal(await output(sandbox, 'curl -s 127.0.0.1:8000/link'), 'a')
  for (const [command, expected] of Object.entries(outputs)) assert.equal(await output(sandbox, `${command} 2>&1 || true`), expected)
})

test('unsupported template methods', async () => {
  for (const template of [
    Template().fromAWSRegistry('atoll-base', { accessKeyId: 'id', secretAccessKey: 'secret', region: 'region' }),
    Template().fromGCPRegistry('atoll-base', { serviceAccountJSON: { a: 'b' } }),
  ]) await assert.rejects(Template.build(template, 'private'), /add the registry/)
})

test('templates', async (t) => {
  writeFileSync('a', 'copied')
  const template = Template({ fileContextPath: '.' }).fromBaseImage().copy('a', 'a')
  await Template.build(template.setStartCmd('python3 -m http.server', waitForPort(8000)), 'web')
  const build = await Template.buildInBackground(Template().fromTemplate('web').rename('a', 'b'), 'derived')
  await until(async () => (await Template.getBuildStatus(build)).status !== 'building')
  assert.equal(await output(await create(t, 'derived'), 'curl -s 127.0.0.1:8000/b'), 'copied')
  assert.deepEqual([await Template.exists('web'), await Template.aliasExists('missing')], [true, false])
  assert.equal((await Template.assignTags('derived', ['stable'])).buildId, build.buildId)
  await Template.removeTags('derived', 'default')
  assert.deepEqual((await Template.getTags('derived')).map(({ tag }) => tag), ['stable'])
  if (IS_OLDER) return
  assert.ok((await Template.list().nextItems()).some(({ names }) => names.includes('web')))
  assert.equal((await Template.getInfo('web')).buildCount, 1)
  assert.equal((await Template.listBuilds('web').nextItems()).length, 1)
  assert.deepEqual([await Template.delete('web'), await Template.exists('web')], [true, false])
})

test('code interpreter', { skip: IS_OLDER && 'the interpreter package requires a newer SDK' }, async (t) => {
  const interpreter = require('@e2b/code-interpreter')
  const sandbox = spy(await interpreter.Sandbox.create({ requestTimeoutMs: 120_000 }), 'Sandbox')
  t.after(() => sandbox.kill())
  const context = await sandbox.createCodeContext()
  assert.equal((await sandbox.runCode('x = 2; x', { context })).text, '2')
  await sandbox.restartCodeContext(context)
  assert.equal((await sandbox.runCode('x', { context })).error.name, 'NameError')
  await sandbox.removeCodeContext(context)
  assert.ok((await sandbox.listCodeContexts()).every(({ id }) => id !== context.id))
})

test('every public method was called', () => {
  strict.deepEqual([...uncalled].filter((name) => !NOT_CALLED.some((pattern) => pattern.test(name))), [])
})

test('every assertion held', () => strict.equal(mismatches.length, 0, mismatches.join('\n\n')))
