// What an agent does with a sandbox, by the official client of the Model Context Protocol: through a program that it starts, and over HTTP.
// Arguments: API key, a node's base URL, the program.
import assert from 'node:assert/strict'
import { createRequire } from 'node:module'

const require = createRequire(`${process.env.ATOLL_NODE_MODULES}/`)
const { Client } = require('@modelcontextprotocol/sdk/client/index.js')
const { StdioClientTransport } = require('@modelcontextprotocol/sdk/client/stdio.js')
const { StreamableHTTPClientTransport } = require('@modelcontextprotocol/sdk/client/streamableHttp.js')

const [key, base, program] = process.argv.slice(2)

async function connected(transport) {
  const client = new Client({ name: 'trial', version: '1' })
  await client.connect(transport)
  return client
}

const started = () =>
  connected(new StdioClientTransport({ command: program, args: ['mcp', '--api-url', `${base}/api`], env: { ...process.env, DAYTONA_API_KEY: key } }))
const overHttp = (bearer) =>
  connected(new StreamableHTTPClientTransport(new URL('/mcp', base), bearer ? { requestInit: { headers: { authorization: `Bearer ${bearer}` } } } : {}))

/** What the tool says: its texts as one, and the media types of its pictures. */
async function use(client, name, given) {
  const { content, isError } = await client.callTool({ name, arguments: given })
  const of = (type) => content.filter((part) => part.type === type)
  return { isError: isError === true, text: of('text').map((part) => part.text).join('\n'), pictures: of('image').map((part) => part.mimeType) }
}

async function story(client, name) {
  const well = async (tool, given) => {
    const said = await use(client, tool, { id: name, ...given })
    assert.equal(said.isError, false, `${tool}: ${said.text}`)
    return said
  }
  const { tools } = await client.listTools()
  assert.ok(tools.length >= 39, `${tools.length} tools`)
  assert.match((await well('create_sandbox', { name, env: { SIX: '6' }, autoStopInterval: '5' })).text, /^sandbox [0-9a-f-]{36} is started$/)
  assert.match((await well('list_sandboxes')).text, new RegExp(`\\(${name}\\) isolation: (shared-kernel|gvisor)$`, 'm'))

  assert.match((await well('create_sandbox')).text, /is started$/, 'the one that is there')

  // Taken for filePath.
  const file_path = 'a folder/a&b.txt'
  await well('create_folder', { folderPath: 'a folder' })
  await well('file_upload', { file_path, content: 'one\n' })
  assert.match((await use(client, 'file_upload', { id: name, file_path, content: 'two' })).text, /already exists/)
  await well('file_upload', { file_path, content: Buffer.from('two\n').toString('base64'), encoding: 'base64', overwrite: true })
  assert.equal((await well('file_download', { file_path })).text, 'two\n')
  assert.match((await well('search_files', { path: 'a folder', pattern: 'two' })).text, /a&b\.txt/)
  await well('move_file', { sourcePath: file_path, destPath: 'moved.txt' })
  assert.match((await well('list_files', {})).text, /moved\.txt/)
  await well('delete_file', { file_path: 'moved.txt' })

  assert.equal((await well('execute_command', { command: 'echo $((SIX * 7))' })).text, '42\n')
  assert.match((await well('execute_command', { command: 'echo no; exit 3' })).text, /^exit code 3\nno/)
  await well('start_command', { name: 'long', command: 'echo begun; until [ -e go ]; do sleep 0.1; done; echo ended; (exit 4)' })
  const logged = async (wanted) => {
    const deadline = Date.now() + 60_000
    while ((await well('command_logs', { name: 'long' })).text !== wanted) assert.ok(Date.now() < deadline, wanted)
  }
  await logged('still running\nbegun\n')
  await well('execute_command', { command: 'touch go; git init -q made.git && git -C made.git -c user.name=a -c user.email=a@example.org commit -qm a --allow-empty' })
  await logged('exit code 4\nbegun\nended\n')
  await well('stop_command', { name: 'long' })
  assert.equal((await use(client, 'command_logs', { id: name, name: 'long' })).isError, true)
  await well('start_command', { name: 'long', command: 'sleep 987 & echo begun' })
  await logged('still running\nbegun\n')
  await well('stop_command', { name: 'long' })
  assert.equal((await well('execute_command', { command: 'while pgrep -fx "sleep 987" >/dev/null; do sleep 0.2; done; echo gone' })).text, 'gone\n')
  assert.equal((await well('git_clone', { url: 'file:///home/daytona/made.git' })).text, 'cloned into made')
  const drawn = await well('run_code', { code: 'print("begun", flush=True)\nimport matplotlib.pyplot as plt\nplt.plot([1, 2])\nplt.show()' })
  assert.match(drawn.text, /begun/)
  // The snapshot that clusters start with has only Python itself.
  if (!drawn.text.includes('No module')) assert.deepEqual(drawn.pictures, ['image/png'])

  assert.match((await use(client, 'preview_link', { id: name, port: 8000, check_server: true })).text, /no program/)
  await well('execute_command', { command: `(python3 -m http.server 8000 >/dev/null 2>&1 &); until (: </dev/tcp/127.0.0.1/8000) 2>/dev/null; do sleep 0.1; done`, timeout: 60 })
  const link = (await well('preview_link', { port: 8000, checkServer: true, description: 'files' })).text
  assert.match(link, /^files: http:\/\/8000-/)
  assert.equal(new URL(link.slice('files: '.length)).port, new URL(base).port)

  const worker = { name: 'worker', command: 'echo $WORD; touch up; sleep 999', env: { WORD: 'working' }, ready_command: 'rm up' }
  assert.match((await well('set_service', worker)).text, /"state":"ready"/)
  assert.match((await well('restart_service', { name: 'worker' })).text, /"state":"ready"/)
  assert.match((await well('service_logs', { name: 'worker' })).text, /^working\n/)
  assert.equal((await use(client, 'delete_service', { id: name, name: '..' })).isError, true)
  await well('delete_service', { name: 'worker' })
  assert.equal((await well('list_services')).text, '[]')

  await well('create_checkpoint', { name: 'good' })
  await well('execute_command', { command: 'touch mistake' })
  await well('create_checkpoint', { name: 'bad' })
  assert.match((await well('diff_checkpoints', { checkpoint: 'bad', path: '/home' })).text, /mistake/)
  assert.equal((await use(client, 'delete_checkpoint', { id: name, checkpoint: '..' })).isError, true)
  await well('restore_checkpoint', { checkpoint: 'good' })
  await well('delete_checkpoint', { checkpoint: 'bad' })
  assert.equal(JSON.parse((await well('list_checkpoints')).text).length, 1)
  const [, fork] = (await well('fork_sandbox')).text.split(' ')
  assert.doesNotMatch((await well('execute_command', { id: fork, command: 'ls' })).text, /mistake/)
  await well('destroy_sandbox', { id: fork })

  await well('stop_sandbox')
  assert.equal((await use(client, 'execute_command', { id: name, command: 'true' })).isError, true)
  await well('destroy_sandbox')
  const gone = await use(client, 'execute_command', { id: name, command: 'true' })
  assert.deepEqual([gone.isError, /not found/.test(gone.text)], [true, true], gone.text)
  assert.match((await use(client, 'execute_command', { id: name })).text, /needs command/)
  await client.close()
}

await story(await started(), 'by-agent')
await story(await overHttp(key), 'by-agent-http')
for (const wrong of [undefined, 'dtn_wrong']) await assert.rejects(overHttp(wrong), { code: 401 })
console.log('STORY COMPLETE')
process.exit(0)
