// The Model Context Protocol's own Inspector, as a command: through a program that it starts, and over HTTP, in both eras of the protocol.
// Arguments: API key, a node's base URL, the program.
import assert from 'node:assert/strict'
import { execFile } from 'node:child_process'
import { mkdtempSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'

const [key, base, program] = process.argv.slice(2)
const inspector = process.env.ATOLL_INSPECTOR
// It keeps files at home, and is to know the key only from its options.
const env = { PATH: process.env.PATH, HOME: mkdtempSync(join(tmpdir(), 'inspector-')) }

const started = (bearer) => [program, 'mcp', '-e', `DAYTONA_API_URL=${base}/api`, '-e', `DAYTONA_API_KEY=${bearer}`]
const overHttp = (bearer) => [`${base}/mcp`, '--stored-auth-only', '--header', `Authorization: Bearer ${bearer}`]

const inspect = (server, ...options) =>
  new Promise((resolve) =>
    execFile(inspector, ['--cli', ...server, ...options], { env }, (error, stdout, stderr) => resolve({ failed: error !== null, stdout, stderr })),
  )

async function well(server, ...options) {
  const { failed, stdout, stderr } = await inspect(server, ...options)
  assert.ok(!failed, `${options.join(' ')}\n${stdout}\n${stderr}`)
  return JSON.parse(stdout)
}

// The Inspector gives each value the type that the tool's schema names.
const call = (tool, ...pairs) => ['--method', 'tools/call', '--tool-name', tool, ...(pairs.length ? ['--tool-arg', ...pairs] : [])]
const use = async (server, ...what) => (await well(server, ...call(...what))).content.map((part) => part.text).join('\n')

async function story(server, name) {
  // Fails for a schema that some models' interfaces would refuse.
  const { tools } = await well(server, '--method', 'tools/list', '--strict')
  assert.ok(tools.length >= 39, `${tools.length} tools`)
  assert.match(await use(server, 'create_sandbox', `name=${name}`, 'env={"SIX":"6"}'), /is started$/)
  assert.equal(await use([...server, '--protocol-era', 'modern'], 'execute_command', `id=${name}`, 'command=echo $((SIX * 7))', 'timeout=60'), '42\n')
  await use(server, 'destroy_sandbox', `id=${name}`)
  const gone = await inspect(server, ...call('execute_command', `id=${name}`, 'command=echo'))
  assert.match(gone.stdout + gone.stderr, /not found/)
  return tools
}

const [ofProgram, ofNode] = await Promise.all([story(started(key), 'inspected'), story(overHttp(key), 'inspected-http')])
assert.deepEqual(ofProgram, ofNode)
const refused = await inspect(overHttp('dtn_wrong'), ...call('list_sandboxes'))
assert.ok(refused.failed)
assert.match(refused.stderr, /401|auth_required/)
console.log('STORY COMPLETE')
