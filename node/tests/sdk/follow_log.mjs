// Follows a long log with an unmodified npm SDK. Older versions leak a stream marker at the end of a frame into the output.
// Arguments: the SDK's node_modules directory, the API URL and an API key.
import assert from 'node:assert/strict'
import { createRequire } from 'node:module'

const [modules, apiUrl, apiKey] = process.argv.slice(2)
const { Daytona } = createRequire(`${modules}/`)('@daytonaio/sdk')

const PRINT = 'yes $(printf %0919d 0) | head -n 100'
const EXPECTED = `${'0'.repeat(919)}\n`.repeat(100)

const sandbox = await new Daytona({ apiUrl, apiKey }).create()
await sandbox.process.createSession('log')

async function follow(request, onFirstOutput = async () => {}) {
  const { cmdId } = await sandbox.process.executeSessionCommand('log', request)
  const log = { stdout: '', stderr: '' }
  let notified
  const append = (stream) => (text) => {
    log[stream] += text
    notified ??= onFirstOutput()
  }
  await sandbox.process.getSessionCommandLogs('log', cmdId, append('stdout'), append('stderr'))
  await notified
  return log
}

const finished = await follow({ command: PRINT })
assert.equal(finished.stdout.length, 92_000)
assert.deepEqual(finished, { stdout: EXPECTED, stderr: '' })

// This command prints its log only after the client has connected.
const command = `echo waiting >&2; until [ -e /tmp/connected ]; do sleep 0.1; done; ${PRINT}`
const live = await follow({ command, runAsync: true }, () => sandbox.process.executeCommand('touch /tmp/connected'))
assert.deepEqual(live, { stdout: EXPECTED, stderr: 'waiting\n' })

await sandbox.delete()
