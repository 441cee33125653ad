import { readFileSync, readdirSync } from 'node:fs'
import type { Plugin } from 'vite'

/** Packages that only a stylesheet refers to, which are not in the module graph. */
const ASSET_PACKAGES = ['node_modules/@fontsource-variable/inter']
const PACKAGE_DIRECTORY = /(?:node_modules\/(?:@[^/]+\/)?[^/]+\/)+/

function notice(directory: string): string {
  const { name, license } = JSON.parse(readFileSync(`${directory}/package.json`, 'utf8')) as { name: string; license: string }
  const files = readdirSync(directory).filter((file) => /^(licen[cs]e|notice)/i.test(file))
  return [`## ${name} (${license})`, ...files.map((file) => readFileSync(`${directory}/${file}`, 'utf8'))].join('\n\n')
}

/** Emits `licenses.txt`, with the notices of every bundled package. */
export function licenses(): Plugin {
  return {
    name: 'licenses',
    generateBundle() {
      const bundled = [...this.getModuleIds()].flatMap((id) => PACKAGE_DIRECTORY.exec(id)?.[0] ?? [])
      const directories = [...new Set([...bundled, ...ASSET_PACKAGES])].sort()
      this.emitFile({ type: 'asset', fileName: 'licenses.txt', source: directories.map(notice).join('\n\n') })
    },
  }
}
