// The create form, the file browser, the terminal and restricted keys, including their failure cases.
import assert from 'node:assert/strict'
import { mkdtempSync, readFileSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'

import { PATIENCE, newPage, play } from '../chromium.mjs'
import { api, base, driver, exec, key } from './driver.mjs'

const NAME = 'workflows'
const isConflict = (response) => response.status() === 409
const page = await newPage(isConflict)
const { press, confirm, closed, write, follow, see, shows, lacks, withControl, logInWith } = driver(page)
const select = async (label, value) => (await page.waitForSelector(`select[aria-label="${label}"]`, PATIENCE)).select(value)
const volume = await api('POST', '/volumes', { name: NAME })
const secret = await api('POST', '/secret', { name: NAME, value: 'value' })
let id

async function submit(dialog, name, action = 'Create') {
  await press(dialog)
  await write('Name', name)
  await confirm(action)
}

async function append(text) {
  await press('Content', 'textbox')
  await withControl('End')
  await page.keyboard.type(text)
  await shows('unsaved')
}

async function createFormSendsEveryField() {
  await press('New sandbox')
  for (const noun of ['volume', 'secret', 'label']) await press(`Add ${noun}`)
  await select('Volume', volume.id)
  await select('Secret', NAME)
  const fields = { Name: NAME, 'Mount path': '/data', 'Variable name': 'TOKEN', 'Label name': 'team', 'Label value': 'web' }
  for (const [label, text] of Object.entries(fields)) await write(label, text)
  for (const [name, value] of Object.entries({ cpu: '2', memory: '3', disk: '4' })) await page.type(`input[name="${name}"]`, value)
  await press('Environment variables', 'textbox')
  await page.keyboard.sendCharacter('\uFEFF# Settings\r\nexport A="b c" # comment\r\n')
  await confirm('Create')
  await shows('Create SSH command')
  const sandbox = await api('GET', `/sandbox/${NAME}`)
  id = sandbox.id
  assert.deepEqual([sandbox.cpu, sandbox.memory, sandbox.disk, sandbox.labels.team], [2, 3, 4, 'web'])
  assert.equal(await exec(id, 'mountpoint -q /data && echo "$A|$TOKEN"'), `b c|${secret.placeholder}\n`)
}

async function sshTokensCoexistAndCanBeRevoked() {
  const path = `/sandbox/${id}/ssh-access`
  await press('Create SSH command')
  await shows('Anyone with this command')
  await press('Revoke')
  const other = await api('POST', path)
  assert.equal((await api('GET', path)).length, 2)
  await confirm('Revoke')
  await lacks('Anyone with this command')
  assert.deepEqual((await api('GET', path)).map((token) => token.id), [other.id])
}

async function terminalBuffersInputAndReconnects() {
  let release
  const typed = new Promise((resolve) => (release = resolve))
  const delay = async (request) => {
    if (request.url().endsWith('/process/pty')) await typed
    await request.continue()
  }
  page.on('request', delay)
  await page.setRequestInterception(true)
  await see('Terminal')
  await shows('connecting')
  await page.keyboard.type('echo early-$((6 * 7))\n')
  release()
  await shows('early-42')
  await page.keyboard.type('exit\n')
  await press('Reconnect')
  await lacks('Reconnect')
  await page.keyboard.type('echo again-$((6 * 7))\n')
  await shows('again-42')
}

async function editorKeepsDraftsAndTheFileFormat() {
  await exec(id, String.raw`cd && mkdir src && ln -s src link && printf 'import os\r\n' > src/run.py && chmod 750 src/run.py`)
  await see('Files')
  await press('link')
  await press('run.py')
  await page.waitForSelector('.cm-content .tok-keyword', PATIENCE)
  await append('1\n')
  await see('Logs')
  await see('Files')
  await press('link')
  await press('run.py unsaved')
  await append('2')
  await withControl('s')
  await lacks('unsaved')
  assert.equal(await exec(id, 'cd && stat -c %a src/run.py && cat src/run.py'), '750\nimport os\r\n1\r\n2')
}

async function editorAsksBeforeOverwritingAChangedFile() {
  await append('3')
  await exec(id, 'echo changed elsewhere > ~/src/run.py')
  const question = new Promise((resolve) => page.once('dialog', (dialog) => resolve(dialog.dismiss().then(() => dialog.message()))))
  await press('Save')
  assert.match(await question, /has changed since you opened it/)
  await press('Discard')
  await confirm('Discard')
  await shows('changed elsewhere')
  await closed()
}

async function filesAreCreatedRenamedAndDeleted() {
  await submit('New file', 'run.py')
  await shows('already exists')
  await write('Name', 'a & b.txt')
  await confirm('Create')
  await closed()
  await submit('Rename', 'ü #1.txt', 'Rename')
  await closed()
  assert.equal(await exec(id, 'cd ~/src && echo * && cat *'), 'run.py ü #1.txt\nchanged elsewhere\n')
  await press('link')
  await press('Delete folder')
  await confirm('Delete folder')
  await closed()
  await lacks('link')
  assert.equal(await exec(id, 'cd && test ! -L link && cat src/run.py'), 'changed elsewhere\n', 'deleting a link keeps its target')
}

async function binaryFileIsUploadedAndDownloaded() {
  const [source, downloadPath] = ['upload', 'download'].map((name) => mkdtempSync(`${tmpdir()}/${name}`))
  const content = Buffer.from([0, 255, 13, 10])
  writeFileSync(`${source}/data.bin`, content)
  await (await page.$('input[type="file"]')).uploadFile(`${source}/data.bin`)
  await press('data.bin')
  await shows('Download this file')
  const session = await page.browser().target().createCDPSession()
  await session.send('Browser.setDownloadBehavior', { behavior: 'allow', downloadPath, eventsEnabled: true })
  const finished = new Promise((resolve) => session.on('Browser.downloadProgress', ({ state }) => state !== 'inProgress' && resolve()))
  await press('Download')
  await finished
  assert.deepEqual(readFileSync(`${downloadPath}/data.bin`), content)
}

async function formErrorIsShownOnce() {
  await follow('Sandboxes')
  await shows('Select')
  await submit('New sandbox', NAME)
  await page.waitForSelector('[role="dialog"] [role="alert"]', PATIENCE)
  assert.equal((await page.$$('[role="alert"]')).length, 1)
  await confirm('Cancel')
  await closed()
}

async function rowActionIsAuditedByName() {
  await press(`Stop ${NAME}`)
  await page.waitForSelector(`[aria-label="Start ${NAME}"]`, PATIENCE)
  await follow('Audit log')
  await shows(`Stop sandbox ${NAME}`)
  await follow('Sandboxes')
  await press(`Actions for ${NAME}`)
  await press('Delete', 'menuitem')
  await confirm('Delete')
  await lacks(NAME)
}

/** A forbidden request would fail the script. */
async function restrictedKeySeesOnlyWhatItMayUse() {
  await follow('API keys')
  await press('New key')
  await write('Name', NAME)
  await press('Restricted', 'radio')
  await press('write:sandboxes', 'checkbox')
  await confirm('Create')
  await shows('It will not be shown again.')
  assert.deepEqual((await api('GET', `/api-keys/${NAME}`)).permissions, ['write:sandboxes'])
  await logInWith(await page.$eval('pre', (block) => block.innerText))
  await shows('Running sandboxes')
  await follow('Cluster')
  await shows('Raft groups')
  await lacks('Add node')
}

async function manualFollowsTheColorScheme() {
  const background = () => page.$eval('header', (header) => getComputedStyle(header).backgroundColor)
  await press('Switch to dark mode')
  await page.waitForSelector('[aria-label="Switch to light mode"]', PATIENCE)
  const dark = await background()
  await page.goto(`${base}/docs/`, PATIENCE)
  assert.equal(await background(), dark)
}

await play(async () => {
  await logInWith(key)
  for (const step of [
    createFormSendsEveryField,
    sshTokensCoexistAndCanBeRevoked,
    terminalBuffersInputAndReconnects,
    editorKeepsDraftsAndTheFileFormat,
    editorAsksBeforeOverwritingAChangedFile,
    filesAreCreatedRenamedAndDeleted,
    binaryFileIsUploadedAndDownloaded,
    formErrorIsShownOnce,
    rowActionIsAuditedByName,
    restrictedKeySeesOnlyWhatItMayUse,
    manualFollowsTheColorScheme,
  ]) {
    await step()
    console.log(step.name)
  }
  await page.close()
  for (const path of [`/api-keys/${NAME}`, `/secret/${secret.id}`, `/volumes/${volume.id}`]) await api('DELETE', path)
})
