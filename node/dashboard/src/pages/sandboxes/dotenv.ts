// Parses a pasted .env file. Unlike the dotenv package, it reports invalid lines instead of skipping them.

const IGNORED_LINE = /^[ \t]*(?:#[^\n]*)?\n/
const NAME = /^[ \t]*(?:export[ \t]+)?([^\s=#'"]+)[ \t]*=/
const QUOTED_VALUE = /^[ \t]*(?:'([^']*)'|"((?:[^"\\]|\\[^])*)")/
const ESCAPES: Record<string, string> = { n: '\n', r: '\r', t: '\t', '"': '"', '\\': '\\', $: '$' }

/** Variables are not expanded. Errors name the line but not its content, which may be a credential. */
export function parseDotenv(input: string): Record<string, string> {
  const text = `${input.replace(/^\uFEFF/, '').replace(/\r\n?/g, '\n')}\n`
  let offset = 0
  const consume = (pattern: RegExp): RegExpExecArray | null => {
    const match = pattern.exec(text.slice(offset))
    offset += match?.[0].length ?? 0
    return match
  }
  const fail = (problem: string): never => {
    throw new Error(`Environment variables, line ${text.slice(0, offset).split('\n').length}: ${problem}.`)
  }
  const parseValue = (): string => {
    const quoted = consume(QUOTED_VALUE)
    if (quoted) {
      if (!consume(IGNORED_LINE)) fail('remove the text after the closing quote')
      return quoted[1] ?? (quoted[2] ?? '').replace(/\\(.)/g, (escape, character: string) => ESCAPES[character] ?? escape)
    }
    if (consume(/^[ \t]*['"]/)) fail('the closing quote is missing')
    if (consume(/^[ \t]*[“‘„]/)) fail('replace the typographic quotes with straight quotes')
    return (consume(/^[^\n]*\n/)?.[0] ?? '').replace(/[ \t]#.*/s, '').trim()
  }
  const variables: [string, string][] = []
  while (offset < text.length) {
    if (!consume(IGNORED_LINE)) variables.push([consume(NAME)?.[1] ?? fail('expected NAME=value'), parseValue()])
  }
  return Object.fromEntries(variables)
}
