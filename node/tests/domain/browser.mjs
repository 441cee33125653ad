// Opens a web service in Chromium before and after a fault, with the protocol of clients.py.
import { existsSync } from 'node:fs'
import { createRequire } from 'node:module'
import { setTimeout as sleep } from 'node:timers/promises'

const puppeteer = createRequire(`${process.env.ATOLL_NODE_MODULES}/`)('puppeteer-core')
const [signal, sandboxId, url, faultyAddress] = process.argv.slice(2)
const GIVE_UP_MS = 120_000
/** How long a user waits before trying again. */
const RELOAD_MS = 3_000

const browser = await puppeteer.launch({ executablePath: process.env.ATOLL_CHROMIUM, args: ['--no-sandbox', '--disable-gpu'] })

async function newSession() {
  const page = await (await browser.createBrowserContext()).newPage()
  await page.setCacheEnabled(false)
  return page
}

/** Returns the server's address. */
async function load(page, timeout) {
  let response = await page.goto(url, { timeout })
  // A path-based preview first shows a warning.
  if (response.status() === 403) [response] = await Promise.all([page.waitForNavigation({ timeout }), page.click('button')])
  if ((await response.text()).trim() !== sandboxId) throw new Error(`status ${response.status()}`)
  return response.remoteAddress().ip
}

/** Returns a session in the worst case: it has a connection to the node that will fail, and has cached its address. */
async function connectedSession() {
  for (const deadline = Date.now() + GIVE_UP_MS; Date.now() < deadline; await sleep(1000)) {
    const page = await newSession()
    if ((await load(page, GIVE_UP_MS)) === faultyAddress) return page
    await page.browserContext().close()
  }
  throw new Error(`no session connects to ${faultyAddress}`)
}

async function firstSuccess(session) {
  for (const deadline = Date.now() + GIVE_UP_MS; ; await sleep(500)) {
    try {
      await load(await session(), RELOAD_MS)
      return Date.now() / 1000
    } catch (error) {
      if (Date.now() > deadline) throw error
    }
  }
}

try {
  const connected = await connectedSession()
  console.log('ready')
  while (!existsSync(signal)) await sleep(50)
  const [opened, reloaded] = await Promise.all([firstSuccess(newSession), firstSuccess(() => connected)])
  console.log(JSON.stringify({ 'new browser': opened, 'connected browser': reloaded }))
} finally {
  await browser.close()
}
