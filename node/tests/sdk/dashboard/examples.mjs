// Copies each example from the Get started page and runs it. The last argument is the atoll binary.
import assert from 'node:assert/strict'
import { execSync } from 'node:child_process'
import { mkdtempSync, symlinkSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname } from 'node:path'

import { PATIENCE, copiedBy, newPage, play } from '../chromium.mjs'
import { driver, key } from './driver.mjs'

const { ATOLL_SECOND_PYTHONS, ATOLL_PYTHON, ATOLL_E2B_PYTHON, ATOLL_NODE_MODULES, ATOLL_DASHBOARD_TOOLS, PATH } = process.env
/** For each tab: its installation step, the directory of the matching fixture, and the command that runs the example. */
const CLIENTS = {
  'Python (SDK 0.x)': ['pip install "daytona<1"', dirname(ATOLL_PYTHON), 'python3 hello.py'],
  TypeScript: ['npm install @daytonaio/sdk@0', `${ATOLL_DASHBOARD_TOOLS}/.bin`, 'tsx hello.mts'],
  'Python (SDK 2.x)': ['pip install "daytona>=2,<3"', dirname(ATOLL_SECOND_PYTHONS.split(' ')[0]), 'python3 hello.py'],
  'Python (E2B)': ['pip install e2b', dirname(ATOLL_E2B_PYTHON), 'python3 hello.py'],
  CLI: ['Install Atoll', dirname(process.argv.at(-1)), 'sh -e hello.sh'],
}

await play(async () => {
  const page = await newPage()
  const { logInWith, follow, see, shows, lacks } = driver(page)
  const cwd = mkdtempSync(`${tmpdir()}/examples`)
  symlinkSync(ATOLL_NODE_MODULES, `${cwd}/node_modules`)
  await logInWith(key)
  await follow('Get started')
  await page.waitForSelector('pre .tok-keyword', PATIENCE)
  assert.deepEqual(await page.$$eval('[role="tab"]', (tabs) => tabs.map((tab) => tab.innerText)), Object.keys(CLIENTS))
  for (const [name, [install, bin, command]] of Object.entries(CLIENTS)) {
    await see(name)
    await shows(install)
    await lacks(key)
    writeFileSync(`${cwd}/${command.split(' ').at(-1)}`, await copiedBy(page, '[role="tabpanel"] :last-child > [aria-label="Copy"]'))
    const env = { PATH: `${bin}:${PATH}`, HOME: cwd, TMPDIR: cwd }
    assert.match(execSync(command, { cwd, env, encoding: 'utf8' }), /^Hello from Linux$/m, name)
  }
})
