// Operates the dashboard by the accessible names of its controls. Arguments of each script: API key, a node's base URL.
import assert from 'node:assert/strict'

import { PATIENCE } from '../chromium.mjs'

export const [key, base] = process.argv.slice(2)

export async function api(method, path, body) {
  const headers = { authorization: `Bearer ${key}`, 'content-type': 'application/json' }
  const response = await fetch(`${base}/api${path}`, { method, headers, body: body && JSON.stringify(body) })
  const text = await response.text()
  assert.ok(response.ok, `${method} ${path}: ${text}`)
  return text && JSON.parse(text)
}

export async function exec(sandboxId, command) {
  const { exitCode, result } = await api('POST', `/../toolbox/${sandboxId}/process/execute`, { command })
  assert.equal(exitCode, 0, result)
  return result
}

export function driver(page) {
  const find = (name, role, scope = '') => page.locator(`${scope}::-p-aria([name="${name}"][role="${role}"])`).setTimeout(PATIENCE.timeout)
  return {
    press: (name, role = 'button') => find(name, role).click(),
    confirm: (name) => find(name, 'button', '[role="dialog"] ').click(),
    closed: () => page.waitForFunction(() => !document.querySelector('[role="dialog"], .mantine-Modal-overlay'), PATIENCE),
    write: (label, text) => find(label, 'textbox').fill(text),
    follow: (name) => find(name, 'link').click(),
    see: (name) => find(name, 'tab').click(),
    shows: (text) => page.waitForFunction((text) => document.body.innerText.includes(text), PATIENCE, text),
    lacks: (text) => page.waitForFunction((text) => !document.body.innerText.includes(text), PATIENCE, text),
    async withControl(key) {
      await page.keyboard.down('Control')
      await page.keyboard.press(key)
      await page.keyboard.up('Control')
    },
    async logInWith(apiKey) {
      await page.goto('about:blank')
      await page.goto(`${base}/dashboard/#key=${apiKey}`, PATIENCE)
      await find('Log in', 'button').click()
      await page.waitForSelector('nav', PATIENCE)
    },
  }
}
