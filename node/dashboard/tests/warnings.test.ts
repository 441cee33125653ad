import assert from 'node:assert/strict'
import { test } from 'node:test'

import { parseWarnings } from '../src/api/warnings'

test('joined warning headers are split and unescaped', () => {
  assert.deepEqual(parseWarnings(String.raw`299 - "a, b", 110 cache "stale", 299 - "\"c\" \\"`), ['a, b', '"c" \\'])
  assert.deepEqual(parseWarnings(null), [])
})
