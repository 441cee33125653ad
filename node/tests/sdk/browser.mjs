// What a person sees: the web terminal and a desktop's screen, in a real browser, by signed links through a node that owns neither.
// Arguments: API key, a node's base URL, a sandbox, and one with a desktop.
import assert from 'node:assert/strict'
import { createRequire } from 'node:module'

import { PATIENCE, newPage, play } from './chromium.mjs'

const require = createRequire(`${process.env.ATOLL_NODE_MODULES}/`)
const { Daytona } = require('@daytonaio/sdk')

const [key, base, sandboxId, desktopId] = process.argv.slice(2)
const client = new Daytona({ apiKey: key, apiUrl: `${base}/api` })
async function open(sandbox, port, path) {
  // noVNC looks for its version there, and does without.
  const page = await newPage((answer) => answer.url().endsWith('/package.json'))
  const { url } = await sandbox.getSignedPreviewUrl(port, 120)
  const answer = await page.goto(new URL(path, url).href, PATIENCE)
  assert.equal(answer.status(), 200, `${path}: ${await answer.text()}`)
  return page
}

async function webTerminal(sandbox) {
  const page = await open(sandbox, 22222, '/')
  const shows = (text) => page.waitForFunction((text) => document.body.innerText.includes(text), PATIENCE, text)
  await page.waitForSelector('.xterm-helper-textarea', PATIENCE)
  await shows('$')
  await page.keyboard.type('echo $((6 * 7)) for $USER; stty size\n')
  await shows('42 for daytona')
  // It has taken the window's size, not a terminal's usual one. The second program says so a moment later.
  const size = await page.waitForFunction(() => document.body.innerText.match(/\n(\d+) (\d+)\s/)?.slice(1).map(Number), PATIENCE)
  const [rows] = await size.jsonValue()
  assert.ok(rows > 30, `${rows} rows`)
  await page.close()
}

async function screen(desktop) {
  const computer = desktop.computerUse
  await computer.start()
  const page = await open(desktop, 6080, '/vnc.html?autoconnect=true&reconnect=false')
  await page.waitForFunction(() => document.documentElement.classList.contains('noVNC_connected'), PATIENCE)
  const canvas = await page.waitForSelector('#noVNC_container canvas', PATIENCE)
  const { width, height } = (await computer.display.getInfo()).displays[0]
  assert.deepEqual(await canvas.evaluate((canvas) => [canvas.width, canvas.height]), [width, height])
  const colours = () => {
    const canvas = document.querySelector('#noVNC_container canvas')
    const { data } = canvas.getContext('2d').getImageData(0, 0, canvas.width, canvas.height)
    return new Set(new Uint32Array(data.buffer)).size > 50
  }
  await page.waitForFunction(colours, PATIENCE)
  // And the other way: what the person does arrives on the desktop.
  const box = await canvas.boundingBox()
  for (const [x, y] of [[100, 120], [400, 300]]) {
    await page.mouse.move(box.x + (x * box.width) / width, box.y + (y * box.height) / height)
    const arrived = async () => {
      const at = await computer.mouse.getPosition()
      return Math.abs(at.x - x) <= 2 && Math.abs(at.y - y) <= 2 ? null : `at ${at.x}, ${at.y}, not ${x}, ${y}`
    }
    const deadline = Date.now() + 10_000
    for (let wrong = await arrived(); wrong; wrong = await arrived()) {
      assert.ok(Date.now() < deadline, wrong)
    }
  }
  await page.close()
  await computer.stop()
}

async function inDashboard(desktop) {
  await desktop.process.createSession('seen')
  await desktop.process.executeSessionCommand('seen', { command: 'echo "<b>$((6 * 7))</b>"' })
  const page = await newPage((answer) => answer.url().endsWith('/package.json'))
  const press = (name, role) => page.locator(`::-p-aria(${name}[role="${role}"])`).setTimeout(PATIENCE.timeout).click()
  await page.goto(`${base}/dashboard/sandboxes/${desktop.id}/logs#key=${key}`, PATIENCE)
  await press('Log in', 'button')
  await page.waitForFunction(() => document.body.innerText.includes('<b>42</b>'), PATIENCE)
  await press('Desktop', 'tab')
  await press('Open desktop', 'button')
  const frame = await page.waitForFrame((frame) => frame.url().includes('/vnc.html'), PATIENCE)
  await frame.waitForFunction(() => document.documentElement.classList.contains('noVNC_connected'), PATIENCE)
  await page.close()
}

await play(async () => {
  await webTerminal(await client.get(sandboxId))
  if (desktopId) await screen(await client.get(desktopId))
  if (desktopId) await inDashboard(await client.get(desktopId))
})
