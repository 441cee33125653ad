import assert from 'node:assert/strict'
import { test } from 'node:test'

import { decodeText, encodeText } from '../src/pages/sandbox/files/text'

test('an edit preserves the BOM and line endings', () => {
  for (const [content, appended] of [
    ['', 'z\n'],
    ['a\n\uFFFD', 'z\n'],
    ['\uFEFFa\r\nb\r\n', 'z\r\n'],
    ['a\r\nb\nc\r', 'z\n'],
  ] as const) {
    const file = decodeText(Buffer.from(content))
    assert.ok(file)
    assert.equal(encodeText({ ...file, text: `${file.text}z\n` }), content + appended)
  }
})

test('other encodings are not editable', () => {
  for (const encoding of ['latin1', 'utf16le'] as const) assert.equal(decodeText(Buffer.from('café', encoding)), null)
})
