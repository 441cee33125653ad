// File operations through a sandbox's toolbox.

import { api, fetchToolbox, unwrap } from '../../../api/client'

export interface FileEntry {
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

export const joinPath = (dirPath: string, name: string): string => `${dirPath.replace(/\/$/, '')}/${name}`
export const dirname = (path: string): string => path.slice(0, path.lastIndexOf('/')) || '/'

export class Filesystem {
  constructor(readonly sandboxId: string) {}

  private async get<T>(route: string): Promise<T> {
    return (await (await fetchToolbox(this.sandboxId, route)).json()) as T
  }

  async getHomeDir(): Promise<string> {
    return (await this.get<{ dir: string }>('/user-home-dir')).dir
  }

  /** Lists a folder, with subfolders first. */
  async list(dirPath: string): Promise<FileEntry[]> {
    const entries = await this.get<FileEntry[]>(`/files?path=${encode(dirPath)}`)
    return entries
      .map((entry) => ({ ...entry, path: joinPath(dirPath, entry.name) }))
      .sort((a, b) => Number(b.isDir) - Number(a.isDir) || collator.compare(a.name, b.name))
  }

  /** Returns a file's metadata, following symbolic links. */
  async stat(path: string): Promise<FileEntry> {
    return { ...(await this.get<FileEntry>(`/files/info?path=${encode(path)}`)), path }
  }

  /** Returns the subset of `names` that already exist in `dirPath`. */
  async filterExisting(dirPath: string, names: string[]): Promise<string[]> {
    return (await this.list(dirPath)).map(({ name }) => name).filter((name) => names.includes(name))
  }

  async read(path: string): Promise<Uint8Array> {
    return new Uint8Array(await (await fetchToolbox(this.sandboxId, `/files/download?path=${encode(path)}`, { cache: 'no-store' })).arrayBuffer())
  }

  async write(path: string, content: Blob): Promise<void> {
    await fetchToolbox(this.sandboxId, `/files/upload-v2?path=${encode(path)}`, { method: 'POST', body: content })
  }

  async createFolder(path: string): Promise<void> {
    await fetchToolbox(this.sandboxId, `/files/folder?path=${encode(path)}&mode=0755`, { method: 'POST' })
  }

  /** Fails if the destination exists. */
  async rename(source: string, destination: string): Promise<void> {
    await fetchToolbox(this.sandboxId, `/files/move?source=${encode(source)}&destination=${encode(destination)}`, { method: 'POST' })
  }

  async remove({ path, isDir }: FileEntry): Promise<void> {
    await fetchToolbox(this.sandboxId, `/files?path=${encode(path)}&recursive=${isDir}`, { method: 'DELETE' })
  }

  /** Lets the browser stream the file to disk. A link cannot set headers, so the token goes in the URL. */
  async download({ path, name }: FileEntry): Promise<void> {
    const params = { path: { sandboxIdOrName: this.sandboxId, port: 1 } }
    const { token } = await unwrap(api.GET('/sandbox/{sandboxIdOrName}/ports/{port}/preview-url', { params }))
    const link = document.createElement('a')
    link.href = `/toolbox/${this.sandboxId}/files/download?path=${encode(path)}&DAYTONA_SANDBOX_AUTH_KEY=${encode(token)}`
    link.download = name
    link.click()
  }
}
