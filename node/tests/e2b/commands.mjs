// Tests how E2B's JavaScript SDK stops commands, runs many at once over HTTP/2, and receives unusual text.
import assert from 'node:assert/strict'
import { appendFileSync, readFileSync } from 'node:fs'
import { createRequire } from 'node:module'
import { after, test } from 'node:test'
import { setTimeout as sleep } from 'node:timers/promises'

// Without this URL, the SDK connects to the sandbox's own host with TLS and HTTP/2.
delete process.env.E2B_SANDBOX_URL
const { Sandbox, TimeoutError } = createRequire(import.meta.url)('@e2b/code-interpreter')
const CASES = JSON.parse(readFileSync(new URL('../sdk/commands.json', import.meta.url)))
const TIMEOUT_S = 300
const TEXTS = ['a\u2028b\u2029c', 'a\x85b', 'a\0b', 'é€😀中'.repeat(50_000)]

const sandbox = await Sandbox.create({ timeoutMs: 900_000, requestTimeoutMs: TIMEOUT_S * 1000 })
after(() => sandbox.kill())
const { commands } = sandbox
for (const port of [49983, 49999]) appendFileSync('hosts', `127.0.0.1 ${sandbox.getHost(port).split(':')[0]}\n`)
let serial = 1000
// The argument of `sleep` identifies a command's processes.
const newDuration = () => `999.${serial++}`

async function waitForProcesses(pattern, count) {
  for (const deadline = Date.now() + TIMEOUT_S * 1000; ; await sleep(1000)) {
    const found = (await commands.run('ps -ww -eo args', { timeoutMs: 0 })).stdout.match(new RegExp(pattern, 'gm')) ?? []
    if (found.length === count) return
    assert.ok(Date.now() < deadline, `${pattern}: ${found.length} of ${count}, ${found.slice(0, 3)}`)
  }
}

test('a kill or a timeout ends all processes of a command', async () => {
  const server = newDuration()
  await commands.run(`${CASES.setup}; sleep ${server} >/dev/null 2>&1 &`)
  for (const command of CASES.endless) {
    const [killed, timedOut] = [newDuration(), newDuration()]
    const handle = await commands.run(command.replace('DURATION', killed), { background: true, timeoutMs: 0 })
    await assert.rejects(commands.run(command.replace('DURATION', timedOut), { timeoutMs: 3000 }), TimeoutError)
    await waitForProcesses(`^sleep ${killed}$`, 1)
    assert.ok(await handle.kill())
    await waitForProcesses(`^.* (${killed}|${timedOut}).*`, 0)
  }
  await waitForProcesses(`^sleep ${server}$`, 1)
})

test('150 commands run together, also after 150 were cancelled', async () => {
  for (const duration of [newDuration(), newDuration()]) {
    const start = () => commands.run(`sleep ${duration}`, { background: true, timeoutMs: 0 })
    const handles = await Promise.all(Array.from({ length: 150 }, start))
    await waitForProcesses(`^sleep ${duration}$`, handles.length)
    await Promise.all(handles.map((handle) => handle.disconnect()))
  }
})

test('unusual text arrives unchanged', async () => {
  for (const text of TEXTS) {
    await sandbox.files.write('/tmp/text', text)
    const { stdout, stderr } = await commands.run('cat /tmp/text; cat /tmp/text >&2')
    assert.ok(stdout === text && stderr === text, text.slice(0, 9))
    const literal = JSON.stringify(text)
    const programs = { python: `print(${literal})`, javascript: `console.log(${literal})`, bash: 'cat /tmp/text; echo' }
    for (const [language, code] of Object.entries(programs)) {
      const { logs } = await sandbox.runCode(code, { language })
      assert.ok(logs.stdout.join('') === `${text}\n`, `${language}: ${text.slice(0, 9)}`)
    }
    assert.ok((await sandbox.runCode(literal, { language: 'javascript' })).text === text, text.slice(0, 9))
  }
})

test('a lone surrogate does not affect the next call', async () => {
  assert.match((await commands.run(String.raw`printf 'a\355\240\200b'`)).stdout, /^a\ufffd+b$/)
  for (const [language, print] of Object.entries({ python: 'print', javascript: 'console.log' })) {
    await sandbox.runCode('kept = 7', { language })
    assert.match((await sandbox.runCode(String.raw`${print}('a\ud800b')`, { language })).logs.stdout.join(''), /^a.+b\n$/)
    assert.equal((await sandbox.runCode('kept', { language })).text, '7')
  }
})
