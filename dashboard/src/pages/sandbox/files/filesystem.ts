// File operations through a sandbox's toolbox.

import { api, bodyOf, toolbox } from '../../../api/client'

export interface Entry {
  path: string
  name: string
  isDir: boolean
  size: number
  /** As in `ls -l`, except that symbolic links start with `L`. */
  mode: string
  modifiedAt: string
}

const encode = encodeURIComponent
const collator = new Intl.Collator('en', { numeric: true })

export const join = (folder: string, name: string): string => `${folder.replace(/\/$/, '')}/${name}`
export const parentOf = (path: string): string => path.slice(0, path.lastIndexOf('/')) || '/'

export class Filesystem {
  constructor(readonly sandboxId: string) {}

  private async get<T>(route: string): Promise<T> {
    return (await (await toolbox(this.sandboxId, route)).json()) as T
  }

  async home(): Promise<string> {
    return (await this.get<{ dir: string }>('/user-home-dir')).dir
  }

  /** Lists a folder, with subfolders first. */
  async list(folder: string): Promise<Entry[]> {
    const entries = await this.get<Entry[]>(`/files?path=${encode(folder)}`)
    return entries
      .map((entry) => ({ ...entry, path: join(folder, entry.name) }))
      .sort((a, b) => Number(b.isDir) - Number(a.isDir) || collator.compare(a.name, b.name))
  }

  /** Follows symbolic links. */
  async stat(path: string): Promise<Entry> {
    return { ...(await this.get<Entry>(`/files/info?path=${encode(path)}`)), path }
  }

  /** Returns those of `names` that exist in `folder`. */
  async existing(folder: string, names: string[]): Promise<string[]> {
    return (await this.list(folder)).map(({ name }) => name).filter((name) => names.includes(name))
  }

  async read(path: string): Promise<Uint8Array> {
    return new Uint8Array(await (await toolbox(this.sandboxId, `/files/download?path=${encode(path)}`, { cache: 'no-store' })).arrayBuffer())
  }

  async write(path: string, content: Blob): Promise<void> {
    await toolbox(this.sandboxId, `/files/upload-v2?path=${encode(path)}`, { method: 'POST', body: content })
  }

  async createFolder(path: string): Promise<void> {
    await toolbox(this.sandboxId, `/files/folder?path=${encode(path)}&mode=0755`, { method: 'POST' })
  }

  /** Fails if the destination exists. */
  async rename(source: string, destination: string): Promise<void> {
    await toolbox(this.sandboxId, `/files/move?source=${encode(source)}&destination=${encode(destination)}`, { method: 'POST' })
  }

  async remove({ path, isDir }: Entry): Promise<void> {
    await toolbox(this.sandboxId, `/files?path=${encode(path)}&recursive=${isDir}`, { method: 'DELETE' })
  }

  /** Lets the browser stream the file to disk. Such a request cannot have custom headers. */
  async download({ path, name }: Entry): Promise<void> {
    const params = { path: { sandboxIdOrName: this.sandboxId, port: 1 } }
    const { token } = await bodyOf(api.GET('/sandbox/{sandboxIdOrName}/ports/{port}/preview-url', { params }))
    const link = document.createElement('a')
    link.href = `/toolbox/${this.sandboxId}/files/download?path=${encode(path)}&DAYTONA_SANDBOX_AUTH_KEY=${encode(token)}`
    link.download = name
    link.click()
  }
}
