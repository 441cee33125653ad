/** Splits text into rules, dropping blank lines and `#` comments as the CLI does for rule files. */
export function parseRules(text: string): string[] {
  return text
    .split(/\r\n?|\n/)
    .map((line) => line.replace(/(^|\s)#.*/, '').trim().replace(/\s+/g, ' '))
    .filter(Boolean)
}

/** Returns the name of the rule set that a rule includes. */
export function getIncludedName(rule: string): string | undefined {
  return /^include (.+)$/.exec(rule)?.[1]
}
