// Somebody logs in to the dashboard by the provider, and invites a newcomer, who gets a first key.
// Arguments: the node's base URL, the provider's, and where the node sends those who open a private preview of theirs.
import assert from 'node:assert/strict'

import { PATIENCE, complaints, newPage, play } from '../../../sdk/chromium.mjs'

const [base, issuer, toPreview] = process.argv.slice(2)
const page = await newPage()
// The provider's own pages want letters from elsewhere.
await page.setRequestInterception(true)
page.on('request', (request) => (/^https?:(?!\/\/(127\.0\.0\.1|[\w.-]+\.localhost):)/.test(request.url()) ? request.abort() : request.continue()))

const press = (name) => page.locator(`::-p-aria(${name}[role="button"])`).setTimeout(PATIENCE.timeout).click()
const follow = (name) => page.locator(`::-p-aria(${name}[role="link"])`).setTimeout(PATIENCE.timeout).click()
const write = (label, text) => page.locator(`::-p-aria(${label}[role="textbox"])`).setTimeout(PATIENCE.timeout).fill(text)
const shows = (text) => page.waitForFunction((text) => document.body.innerText.includes(text), PATIENCE, text)

async function logInAs(name) {
  await press(`Log in with ${new URL(issuer).host}`)
  await page.locator('input[name="login"]').setTimeout(PATIENCE.timeout).fill(name)
  await page.locator('input[name="password"]').fill('any')
  await page.locator('button[type="submit"]').click()
  await page.locator('::-p-text(Continue)').setTimeout(PATIENCE.timeout).click()
}

async function logIn() {
  await page.goto(base + toPreview, PATIENCE)
  await logInAs('grace')
  await shows('only for grace')
  assert.equal(new URL(page.url()).search, '?a=b&c', 'nothing of the login stays in the address')
  await page.goto(`${base}/dashboard/`, PATIENCE)
  await shows('Sandboxes')
}

async function invite() {
  await follow('Members')
  await shows('grace@example.org')
  await press('Invite')
  await write('Email', 'heidi@example.org')
  await page.locator('::-p-aria(Invite[role="dialog"]) button[type="submit"]').setTimeout(PATIENCE.timeout).click()
  await shows('Invitation link for heidi@example.org')
  const link = await page.evaluate(() => document.body.innerText.match(/http\S+#invitation=[0-9a-f]+/)[0])
  await follow('Audit log')
  await shows('grace')
  await follow('Limits')
  await shows('Daily usage')
  return link
}

async function join(link) {
  await press('Log out')
  await shows('API key')
  await page.goto('about:blank')
  await page.goto(link, PATIENCE)
  await shows('grace@example.org invites heidi@example.org')
  assert.ok(!page.url().includes('invitation='), page.url())
  await write('Your name', 'Heidi')
  await press('Join and get an API key')
  await shows('dtn_')
  const key = await page.evaluate(() => document.body.innerText.match(/dtn_[0-9a-f]{64}/)[0])
  await press('Log in with this key')
  await follow('Members')
  await shows('Heidi')
  return key
}

async function linkAccount(key) {
  // The provider would otherwise continue the previous user's session.
  await (await page.createCDPSession()).send('Network.clearBrowserCookies')
  await press('Log out')
  await logInAs('heidi')
  await press('Link your earlier account')
  await page.locator('[role="dialog"] input[name="key"]').setTimeout(PATIENCE.timeout).fill(key)
  await press('Link')
  await page.waitForSelector('[aria-label="Organization: grace"]', PATIENCE)
}

await play(async () => {
  await logIn()
  await linkAccount(await join(await invite()))
  const ours = complaints.filter((complaint) => !/^https?:/.test(complaint) || complaint.startsWith(base))
  complaints.splice(0, complaints.length, ...ours)
})
