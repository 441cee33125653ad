// The steps of VS Code's Remote - SSH, with the open build of its server. The client is the same editor in a browser, which speaks the same protocol.
// Arguments: the folder in which the server is installed, and a node's host, its SSH port and a token.
import assert from 'node:assert/strict'
import { execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { createServer } from 'node:net'
import { tmpdir } from 'node:os'
import { createInterface } from 'node:readline'
import { setTimeout } from 'node:timers/promises'

import { PATIENCE, newPageBehind, play } from '../../../sdk/chromium.mjs'

const [installed, host, port, token] = process.argv.slice(2)
const options = ['StrictHostKeyChecking=no', 'UserKnownHostsFile=/dev/null', 'LogLevel=ERROR', `Port=${port}`].flatMap((option) => ['-o', option])
const remote = `${token}@${host}`
const run = (command) => execFileSync('ssh', ['-F', 'none', ...options, remote, command], { encoding: 'utf8' })

// As the extension's: it installs and starts what is not there yet, says where that listens, and keeps the connection.
const SCRIPT = `
cd ~/.vscode-server
[ -d bin ] || tar -xf server.tar
if ! kill -0 "$(cat pid 2>/dev/null)" 2>/dev/null; then
  (umask 077; cat /proc/sys/kernel/random/uuid >token)
  PATH=$PWD/bin:$PATH nohup bin/openvscode-server --start-server --host=127.0.0.1 --port=0 --accept-server-license-terms --telemetry-level off \\
    --enable-remote-auto-shutdown --connection-token-file token >log 2>&1 </dev/null &
  echo $! >pid
fi
timeout 60 sh -c 'until grep -q "Extension host agent listening on" log; do sleep 0.1; done' || { cat log >&2; exit 1; }
echo "$(sed -n 's/.*Extension host agent listening on //p' log) $(cat token)"
`

async function freePort() {
  const listener = createServer().listen(0, '127.0.0.1')
  await once(listener, 'listening')
  const { port } = listener.address()
  await once(listener.close(), 'close')
  return port
}

async function connect(socks) {
  const ssh = spawn('ssh', ['-F', 'none', ...options, '-T', '-D', `127.0.0.1:${socks}`, remote, 'bash'], { stdio: ['pipe', 'pipe', 'inherit'] })
  process.once('exit', () => ssh.kill())
  ssh.stdin.write(SCRIPT)
  for await (const line of createInterface(ssh.stdout)) return { ssh, server: line.split(' ') }
  assert.fail('the server has not started')
}

async function untilSandboxHas(file, expected) {
  const has = () => run(`cat project/${file} 2>/dev/null || true`)
  for (const end = Date.now() + PATIENCE.timeout; has() !== expected && Date.now() < end; ) await setTimeout(PATIENCE.polling)
  assert.equal(has(), expected)
}

async function control(page, key) {
  await page.keyboard.down('Control')
  await page.keyboard.press(key)
  await page.keyboard.up('Control')
}

await play(async () => {
  const archive = `${tmpdir()}/server.tar`
  execFileSync('tar', ['-cf', archive, '-C', installed, 'bin', 'lib', 'share/openvscode-server'])
  const settings = JSON.stringify({ 'workbench.startupEditor': 'none', 'terminal.integrated.gpuAcceleration': 'off' })
  run(`mkdir -p .vscode-server project/.vscode && echo '${settings}' >project/.vscode/settings.json && echo 'from the sandbox' >project/notes.txt`)
  execFileSync('scp', ['-F', 'none', ...options, archive, `${remote}:.vscode-server/server.tar`])
  const socks = await freePort()
  const first = await connect(socks)

  const page = await newPageBehind(`socks5://127.0.0.1:${socks}`)
  const shows = (text) => page.waitForFunction((text) => document.body.innerText.replace(/\s/g, ' ').includes(text), PATIENCE, text)
  await page.goto(`http://127.0.0.1:${first.server[0]}/?tkn=${first.server[1]}&folder=/home/daytona/project`, PATIENCE)
  await (await page.waitForSelector('.monaco-dialog-box ::-p-text(Yes, I trust the authors)', PATIENCE)).click()
  await page.locator('.explorer-folders-view ::-p-text(notes.txt)').setTimeout(PATIENCE.timeout).click()
  await shows('from the sandbox')
  await page.click('.editor-instance .view-lines')
  await control(page, 'End')
  await page.keyboard.sendCharacter('from the editor')
  await control(page, 's')
  await untilSandboxHas('notes.txt', 'from the sandbox\nfrom the editor')

  await control(page, 'Backquote')
  await shows('project$')
  await page.keyboard.type('kept=$((6 * 7)); echo "$kept for $USER"\n')
  await shows('42 for daytona')

  // The laptop's network has changed: the server and its terminal outlive the connection.
  first.ssh.kill('SIGKILL')
  await once(first.ssh, 'exit')
  const second = await connect(socks)
  assert.deepEqual(second.server, first.server)
  run('touch project/made-meanwhile')
  await shows('made-meanwhile')
  await page.locator('.terminal-wrapper.active .xterm').setTimeout(PATIENCE.timeout).click()
  await page.keyboard.type('echo $kept >still\n')
  await untilSandboxHas('still', '42\n')
})
