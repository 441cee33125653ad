import assert from 'node:assert/strict'
import { test } from 'node:test'

import { parseDotenv } from '../src/pages/sandboxes/dotenv'

test('line endings, a BOM, comments and export do not change the result', () => {
  const lines = ['# Settings', 'export A=1', '', '  B = "two', 'lines" # comment', 'export=x']
  for (const bom of ['', '\uFEFF']) {
    for (const end of ['\n', '\r\n', '\r']) assert.deepEqual(parseDotenv(bom + lines.join(end)), { A: '1', B: 'two\nlines', export: 'x' })
  }
})

test('values are unquoted but not expanded', () => {
  for (const [written, value] of [
    ['', ''],
    ['""', ''],
    [' # comment', ''],
    ['#fff', '#fff'],
    ['a=b#c # comment', 'a=b#c'],
    ["it's $HOME", "it's $HOME"],
    ['" a # b "', ' a # b '],
    [String.raw`'a\n"b"'`, String.raw`a\n"b"`],
    [String.raw`"a\n\"b\" \\n \d"`, 'a\n"b" \\n \\d'],
  ]) {
    assert.deepEqual(parseDotenv(`A=${written}\nB=1`), { A: value, B: '1' })
  }
})

test('errors name the line and the cause', () => {
  assert.throws(() => parseDotenv('A=“a”'), /line 1: replace the typographic quotes/)
  assert.throws(() => parseDotenv('A=1\r\nsecret'), /line 2: expected NAME=value/)
  assert.throws(() => parseDotenv('=1'), /line 1: expected NAME=value/)
  assert.throws(() => parseDotenv('\nA="open\nB=1'), /line 2: the closing quote is missing/)
  assert.throws(() => parseDotenv('A="a"b'), /line 1: remove the text/)
})
