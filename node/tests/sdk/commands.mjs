// Tests commands and sessions with the npm SDK. Arguments: the API key, and the base URL of a node outside the region `eu`.
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { createRequire } from 'node:module'
import { setTimeout as sleep } from 'node:timers/promises'

const { Daytona } = createRequire(`${process.env.ATOLL_NODE_MODULES}/`)('@daytonaio/sdk')
const CASES = JSON.parse(readFileSync(new URL('commands.json', import.meta.url)))
const TIMEOUT_S = 300

const [apiKey, node] = process.argv.slice(2)
const sandbox = await new Daytona({ apiKey, apiUrl: `${node}/api`, target: 'eu' }).create({}, { timeout: TIMEOUT_S })
const api = sandbox.process
let serial = 1000
// The argument of `sleep` identifies a command's processes.
const newDuration = () => `999.${serial++}`
const execute = (session, command, runAsync = false) => api.executeSessionCommand(session, { command, runAsync }, TIMEOUT_S)

async function newSession() {
  const name = `s${serial++}`
  await api.createSession(name)
  return name
}

async function waitForProcesses(pattern, count) {
  for (const deadline = Date.now() + TIMEOUT_S * 1000; ; await sleep(1000)) {
    const found = (await api.executeCommand('ps -ww -eo args')).result.match(new RegExp(pattern, 'gm')) ?? []
    if (found.length === count) return
    assert.ok(Date.now() < deadline, `${pattern}: ${found.length} of ${count}, ${found.slice(0, 3)}`)
  }
}
const started = (duration, count = 1) => waitForProcesses(`^sleep ${duration}$`, count)
const gone = (duration) => waitForProcesses(`^.* ${duration}.*`, 0)

async function shellChanges() {
  for (const { command, exitCode, next } of CASES.shellChanges) {
    const session = await newSession()
    assert.equal((await execute(session, command)).exitCode, exitCode, command)
    if (next) assert.equal((await execute(session, 'echo next')).stdout, next)
    else await assert.rejects(execute(session, 'echo next'), /shell has ended/)
  }
}

async function stopEachCommand() {
  await api.executeCommand(CASES.setup)
  const check = async (command) => {
    const [session, server, deleted, timedOut] = [await newSession(), newDuration(), newDuration(), newDuration()]
    await execute(session, `sleep ${server} &`)
    await execute(session, command.replace('DURATION', deleted), true)
    await started(deleted)
    await assert.rejects(api.executeCommand(command.replace('DURATION', timedOut), undefined, undefined, 3), /timeout/i)
    await api.deleteSession(session)
    await Promise.all([gone(deleted), gone(timedOut)])
    await started(server)
  }
  await Promise.all(CASES.endless.map(check))
}

async function inBatches(count, call) {
  const results = []
  while (results.length < count) results.push(...(await Promise.all(Array.from({ length: 50 }, (_, index) => call(results.length + index)))))
  return results
}

async function manyCommandsAndSessions() {
  const sessions = await inBatches(300, newSession)
  for (const { stdout } of await inBatches(300, (index) => execute(sessions[index], 'echo hi'))) assert.equal(stdout, 'hi\n')
  const counted = await inBatches(1200, () => execute(sessions[0], 'echo $((++n))'))
  assert.deepEqual(new Set(counted.map(({ stdout }) => stdout)), new Set(counted.map((_, index) => `${index + 1}\n`)))
  await inBatches(300, (index) => api.deleteSession(sessions[index]))
}

// This SDK cannot cancel a request, so another command ends the processes.
async function concurrentCommands() {
  for (const duration of [newDuration(), newDuration()]) {
    const results = Array.from({ length: 150 }, () => api.executeCommand(`sleep ${duration}`))
    await started(duration, results.length)
    await api.executeCommand(`pkill -xf 'sleep ${duration}'`)
    for (const { exitCode } of await Promise.all(results)) assert.equal(exitCode, 143)
  }
}

async function checkFollowers({ command, stdout, stderr }, stallMs) {
  const session = await newSession()
  const { cmdId } = await execute(session, command, true)
  const follow = async (stallMs) => {
    const log = { stdout: '', stderr: '' }
    const onStdout = (text) => {
      // The SDK does not await its callbacks, so only a blocked event loop stalls it.
      if (!log.stdout) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, stallMs)
      log.stdout += text
    }
    await api.getSessionCommandLogs(session, cmdId, onStdout, (text) => (log.stderr += text))
    assert.ok(log.stdout === stdout && log.stderr === stderr, `${log.stdout.length} characters: ${log.stdout.slice(0, 50)}`)
  }
  await Promise.all([follow(0), follow(stallMs)])
  await follow(0)
}

async function followers() {
  await checkFollowers(CASES.progress, 0)
  const line = '€'.repeat(333)
  await checkFollowers({ command: `yes ${line} | head -n 4000`, stdout: `${line}\n`.repeat(4000), stderr: '' }, 35_000)
}

let hasFailed = false
for (const test of [shellChanges, stopEachCommand, manyCommandsAndSessions, concurrentCommands, followers]) {
  await test().catch((error) => {
    hasFailed = true
    console.error(test.name, error.stack)
  })
}
await sandbox.delete()
if (!hasFailed) console.log('STORY COMPLETE')
process.exit(Number(hasFailed))
