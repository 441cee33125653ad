import { Anchor, Breadcrumbs, Button, FileButton, Group, Modal, Table, Text, TextInput, Textarea } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useRef, useState } from 'react'

import { type Sandbox, api, bodyOf, toolbox } from '../../api/client'
import { Dialog } from '../../components/Dialog'
import { Confirm, Failed, useAction } from '../../components/feedback'
import { RelativeTime, bytes } from '../../components/values'

interface Entry {
  name: string
  isDir: boolean
  size: number
  mode: string
  modifiedAt: string
}

interface Edited {
  path: string
  end: string
  before: string
  text: string
}

/** Larger files are downloaded instead of opened in the editor. */
const EDITED_BYTES_MAX = 512 * 1024

const at = (path: string): string => encodeURIComponent(path)
const below = (folder: string, name: string): string => `${folder.replace(/\/$/, '')}/${name}`

/** Text areas normalize line endings, so the file's style is restored on save. */
const LINES_END = { windows: '\r\n', unix: '\n' }

/** Lets the browser stream the file to disk. Such a request cannot have custom headers. */
async function download(sandbox: Sandbox, path: string, name: string): Promise<void> {
  const of = { path: { sandboxIdOrName: sandbox.id, port: 1 } }
  const { token } = await bodyOf(api.GET('/sandbox/{sandboxIdOrName}/ports/{port}/preview-url', { params: of }))
  const link = document.createElement('a')
  link.href = `/toolbox/${sandbox.id}/files/download?path=${at(path)}&DAYTONA_SANDBOX_AUTH_KEY=${at(token)}`
  link.download = name
  link.click()
}

async function save(sandbox: Sandbox, path: string, content: Blob): Promise<void> {
  await toolbox(sandbox.id, `/files/upload-v2?path=${at(path)}`, { method: 'POST', body: content })
}

export function Files({ sandbox }: { sandbox: Sandbox }): ReactNode {
  const [chosen, setFolder] = useState<string>()
  const [edited, setEdited] = useState<Edited>()
  const home = useQuery({
    queryKey: ['home', sandbox.id],
    queryFn: async () => ((await (await toolbox(sandbox.id, '/user-home-dir')).json()) as { dir: string }).dir,
  })
  const folder = chosen ?? home.data
  const resetUpload = useRef<() => void>(null)
  const list = useQuery({
    queryKey: ['files', sandbox.id, folder],
    enabled: folder !== undefined,
    queryFn: async () => {
      const entries = (await (await toolbox(sandbox.id, `/files?path=${at(folder ?? '')}`)).json()) as Entry[]
      return entries.sort((a, b) => Number(b.isDir) - Number(a.isDir) || a.name.localeCompare(b.name))
    },
  })
  const open = useAction(async (entry: Entry) => {
    const path = below(folder ?? '', entry.name)
    if (entry.isDir) return setFolder(path)
    if (entry.size > EDITED_BYTES_MAX) return download(sandbox, path, entry.name)
    const content = await (await toolbox(sandbox.id, `/files/download?path=${at(path)}`)).arrayBuffer()
    const text = new TextDecoder('utf-8', { ignoreBOM: true }).decode(content)
    if (text.includes('\0') || text.includes('\ufffd')) return download(sandbox, path, entry.name)
    const end = text.includes(LINES_END.windows) ? LINES_END.windows : LINES_END.unix
    const before = text.replaceAll(LINES_END.windows, LINES_END.unix)
    return setEdited({ path, end, before, text: before })
  })
  const upload = useAction(async (files: File[]) => {
    resetUpload.current?.()
    const there = files.filter((file) => list.data?.some((entry) => entry.name === file.name)).map((file) => file.name)
    if (there.length && !window.confirm(`Replace ${there.join(', ')}?`)) return
    for (const file of files) await save(sandbox, below(folder ?? '', file.name), file)
  }, 'files')
  const remove = useAction(
    (entry: Entry) =>
      toolbox(sandbox.id, `/files?path=${at(below(folder ?? '', entry.name))}&recursive=${entry.isDir}`, { method: 'DELETE' }),
    'files',
  )
  const write = useAction(async ({ path, text, end }: Edited) => {
    await save(sandbox, path, new Blob([text.replaceAll(LINES_END.unix, end)]))
    setEdited(undefined)
  }, 'files')
  const makeFolder = useAction(
    ({ name = '' }: Record<string, string>) =>
      toolbox(sandbox.id, `/files/folder?path=${at(below(folder ?? '', name))}&mode=0755`, { method: 'POST' }),
    'files',
  )
  const leave = (): void => {
    if (edited?.text === edited?.before || window.confirm('Discard your changes?')) setEdited(undefined)
  }
  const parts = (folder ?? '').split('/').filter(Boolean)
  return (
    <>
      <Group justify="space-between" mb="sm">
        <Breadcrumbs>
          {['/', ...parts].map((name, depth) => (
            <Anchor key={depth} component="button" onClick={() => setFolder(`/${parts.slice(0, depth).join('/')}`)}>
              {name}
            </Anchor>
          ))}
        </Breadcrumbs>
        <Group gap="xs">
          <Dialog label="New folder" variant="light" onSubmit={makeFolder.mutateAsync}>
            <TextInput name="name" label="Name" required data-autofocus />
          </Dialog>
          <FileButton multiple resetRef={resetUpload} onChange={(files) => upload.mutate(files)}>
            {(props) => (
              <Button {...props} size="compact-sm" loading={upload.isPending}>
                Upload
              </Button>
            )}
          </FileButton>
        </Group>
      </Group>
      <Failed error={home.error ?? list.error} />
      <Table.ScrollContainer minWidth={500}>
        <Table highlightOnHover>
          <Table.Tbody>
            {list.data?.map((entry) => (
              <Table.Tr key={entry.name}>
                <Table.Td>
                  <Anchor component="button" onClick={() => open.mutate(entry)}>
                    {entry.name}
                    {entry.isDir ? '/' : ''}
                  </Anchor>
                </Table.Td>
                <Table.Td>{entry.isDir ? '' : bytes(entry.size)}</Table.Td>
                <Table.Td>
                  <Text size="sm" ff="monospace">
                    {entry.mode}
                  </Text>
                </Table.Td>
                <Table.Td>
                  <RelativeTime at={entry.modifiedAt} />
                </Table.Td>
                <Table.Td align="right">
                  <Confirm
                    label="Delete"
                    question={`This permanently deletes ${below(folder ?? '', entry.name)}${entry.isDir ? ' and its contents' : ''}.`}
                    onConfirm={() => remove.mutate(entry)}
                  />
                </Table.Td>
              </Table.Tr>
            ))}
          </Table.Tbody>
        </Table>
      </Table.ScrollContainer>
      {list.data?.length === 0 ? <Text c="dimmed">This folder is empty.</Text> : null}
      <Modal opened={edited !== undefined} onClose={leave} title={edited?.path} size="80%">
        {edited ? (
          <>
            <Textarea
              aria-label="Content"
              value={edited.text}
              onChange={(event) => setEdited({ ...edited, text: event.currentTarget.value })}
              autosize
              minRows={10}
              maxRows={28}
              ff="monospace"
              data-autofocus
            />
            <Group justify="flex-end" mt="md">
              <Button variant="default" onClick={leave}>
                Cancel
              </Button>
              <Button loading={write.isPending} onClick={() => write.mutate(edited)}>
                Save
              </Button>
            </Group>
          </>
        ) : null}
      </Modal>
    </>
  )
}
