// Converts between file contents and editor text, preserving a BOM and the line endings.

const BOM = '\uFEFF'

export interface TextFile {
  text: string
  hasBom: boolean
  /** A file with mixed line endings counts as LF, and keeps its CRs in `text`. */
  lineEnding: 'LF' | 'CRLF'
}

/** Returns `null` unless the content is UTF-8 text. */
export function decodeText(content: Uint8Array): TextFile | null {
  if (content.includes(0)) return null
  let raw: string
  try {
    raw = new TextDecoder('utf-8', { ignoreBOM: true, fatal: true }).decode(content)
  } catch {
    return null
  }
  const hasBom = raw.startsWith(BOM)
  const text = hasBom ? raw.slice(BOM.length) : raw
  const isCrlf = text.includes('\r\n') && !/(?<!\r)\n/.test(text)
  return isCrlf ? { text: text.replaceAll('\r\n', '\n'), hasBom, lineEnding: 'CRLF' } : { text, hasBom, lineEnding: 'LF' }
}

export function encodeText({ text, hasBom, lineEnding }: TextFile): string {
  return (hasBom ? BOM : '') + (lineEnding === 'CRLF' ? text.replaceAll('\n', '\r\n') : text)
}
