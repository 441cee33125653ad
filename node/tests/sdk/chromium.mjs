// A real browser, which notes whatever its pages complain about.
import { createRequire } from 'node:module'

const require = createRequire(`${process.env.ATOLL_NODE_MODULES}/`)
const puppeteer = require('puppeteer-core')

export const PATIENCE = { timeout: 120_000, polling: 200 }
export const complaints = []

const browser = await puppeteer.launch({
  executablePath: process.env.ATOLL_CHROMIUM,
  // As root there is no other way; and not every resolver knows *.localhost.
  args: ['--no-sandbox', '--disable-gpu', '--host-resolver-rules=MAP *.localhost 127.0.0.1'],
  defaultViewport: { width: 1400, height: 1000 },
})
let shown

/** `mayFail`: whether an answer that is an error is none of the page's faults. */
export function watch(page, mayFail = () => false) {
  const before = shown
  shown = page
  page.once('close', () => (shown = before))
  page.on('pageerror', (error) => complaints.push(error.message))
  page.on('requestfailed', (request) => {
    // The page itself has left.
    const why = request.failure()?.errorText
    if (why !== 'net::ERR_ABORTED') complaints.push(`${request.url()}: ${why}`)
  })
  page.on('response', (answer) => {
    if (answer.status() >= 400 && !mayFail(answer)) complaints.push(`${answer.url()}: ${answer.status()}`)
  })
  return page
}

export const newPage = async (mayFail) => watch(await browser.newPage(), mayFail)
/** One that asks through a proxy, also for `localhost`, and whose complaints are its own. */
export async function newPageBehind(proxyServer) {
  const context = await browser.createBrowserContext({ proxyServer, proxyBypassList: ['<-loopback>'] })
  return (shown = await context.newPage())
}
/** What the page opens in a tab of its own. */
export const opened = async (act) => {
  const target = new Promise((resolve) => browser.once('targetcreated', resolve))
  await act()
  return (await target).page()
}

/** Clicks a copy button and returns the clipboard's content. */
export async function copiedBy(page, selector) {
  await page.browserContext().overridePermissions(new URL(page.url()).origin, ['clipboard-read', 'clipboard-sanitized-write'])
  await page.locator(selector).setTimeout(PATIENCE.timeout).click()
  await page.waitForSelector('::-p-aria(Copied)', PATIENCE)
  return page.evaluate(() => navigator.clipboard.readText())
}

export async function play(story) {
  try {
    await story()
    if (complaints.length) throw new Error(complaints.join('\n'))
    console.log('STORY COMPLETE')
  } catch (error) {
    if (process.env.ATOLL_SCREENSHOT) await shown?.screenshot({ path: process.env.ATOLL_SCREENSHOT }).catch(String)
    console.error(complaints, await shown?.evaluate(() => [document.documentElement.className, document.body.innerText]).catch(String))
    throw error
  } finally {
    await browser.close()
  }
  process.exit(0)
}
