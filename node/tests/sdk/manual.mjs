// Searches the manual, copies an example and reads the REST reference in Chromium. Argument: a node's base URL.
import assert from 'node:assert/strict'

import { PATIENCE, copiedBy, newPage, play } from './chromium.mjs'

const FIRST_RESULTS = {
  join: 'join',
  quorum: 'quorum',
  failover: 'failover',
  backup: 'backup',
  SSO: 'users',
  TLS: 'tls',
  egress: 'network',
  quota: 'organizations',
  upgrade: 'upgrade',
  Kubernetes: 'kubernetes',
  'rate limits': 'organizations#rate-limits',
}
const docs = `${process.argv[2]}/docs`

await play(async () => {
  const page = await newPage()
  for (const [query, expected] of Object.entries(FIRST_RESULTS)) {
    await page.goto(`${docs}/`, PATIENCE)
    await page.focus('search input')
    await page.keyboard.sendCharacter(query)
    const link = await page.waitForSelector('search li a', PATIENCE)
    assert.equal(await link.evaluate((link) => link.getAttribute('href')), expected, query)
  }

  await page.goto(`${docs}/first-steps`, PATIENCE)
  const copied = await copiedBy(page, '.example button')
  assert.ok(copied.startsWith('atoll login') && copied.includes(process.argv[2]), copied)

  await page.goto(`${docs}/rest-api#v1-createSandbox`, PATIENCE)
  await page.locator('#v1-createSandbox[open] a[href="#v1-schema-Sandbox"]').setTimeout(PATIENCE.timeout).click()
  await page.waitForSelector('#v1-schema-Sandbox[open] table', PATIENCE)
  await page.$$eval('details', (entries) => entries.forEach((entry) => (entry.open = true)))
  await page.waitForFunction(() => !document.querySelector('details:not(:has(> div))'), PATIENCE)
  const brokenLinks = await page.$$eval('main a[href^="#"]', (links) => links.map((link) => link.hash).filter((hash) => !document.getElementById(hash.slice(1))))
  assert.deepEqual(brokenLinks, [])
  await page.locator('#rest-reference input').fill('patch sandbox egress-policy updateEgress')
  assert.deepEqual(await page.$$eval('details:not([hidden])', (entries) => entries.map((entry) => entry.id)), ['v1-updateEgressPolicy'])
  assert.ok(await page.$('#v2-createSandbox'))
})
