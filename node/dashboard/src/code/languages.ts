// Grammars, each loaded on demand.

import { type Language, StreamLanguage } from '@codemirror/language'

const GRAMMARS: [RegExp, () => Promise<Language>][] = [
  [/\.pyi?$/, async () => (await import('@codemirror/lang-python')).pythonLanguage],
  [/\.[cm]?ts$/, async () => (await import('@codemirror/lang-javascript')).typescriptLanguage],
  [/\.([cm]?js|[jt]sx)$/, async () => (await import('@codemirror/lang-javascript')).tsxLanguage],
  [/\.(json|ipynb)$/, async () => (await import('@codemirror/lang-json')).jsonLanguage],
  [/\.html?$/, async () => (await import('@codemirror/lang-html')).htmlLanguage],
  [/\.css$/, async () => (await import('@codemirror/lang-css')).cssLanguage],
  [/\.md$/, async () => (await import('@codemirror/lang-markdown')).markdownLanguage],
  [/\.ya?ml$/, async () => (await import('@codemirror/lang-yaml')).yamlLanguage],
  [/\.(sh|bash\w*|zshrc|profile|env)$/, async () => StreamLanguage.define((await import('@codemirror/legacy-modes/mode/shell')).shell)],
  [/\.toml$/, async () => StreamLanguage.define((await import('@codemirror/legacy-modes/mode/toml')).toml)],
  [/\.rs$/, async () => StreamLanguage.define((await import('@codemirror/legacy-modes/mode/rust')).rust)],
  [/\.go$/, async () => StreamLanguage.define((await import('@codemirror/legacy-modes/mode/go')).go)],
  [/\.(cc?|h|[ch]pp)$/, async () => StreamLanguage.define((await import('@codemirror/legacy-modes/mode/clike')).cpp)],
  [/dockerfile$/, async () => StreamLanguage.define((await import('@codemirror/legacy-modes/mode/dockerfile')).dockerFile)],
]

/** Returns `undefined` if there is no grammar or it fails to load, so that the file is shown as plain text. */
export async function loadLanguage(fileName: string): Promise<Language | undefined> {
  const load = GRAMMARS.find(([pattern]) => pattern.test(fileName.toLowerCase()))?.[1]
  return load?.().catch(() => undefined)
}
