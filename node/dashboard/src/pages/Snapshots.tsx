import { Button, Code, Group, Modal, NumberInput, Pagination, SegmentedControl, SimpleGrid, Text, TextInput, Textarea } from '@mantine/core'
import { useDebouncedValue } from '@mantine/hooks'
import { keepPreviousData, useQuery } from '@tanstack/react-query'
import { Layers, Search } from 'lucide-react'
import { type ReactNode, useEffect, useRef, useState } from 'react'

import { type Snapshot, api, fetchWithAuth } from '../api/client'
import { snapshotsQuery } from '../api/queries'
import { Dialog } from '../components/Dialog'
import { ConfirmButton, errorMessage, useAction, useSubmit } from '../components/feedback'
import { type Column, Listing } from '../components/Listing'
import { RelativeTime, StateBadge } from '../components/values'

export function Snapshots(): ReactNode {
  const [logSnapshot, setLogSnapshot] = useState<Snapshot>()
  const [{ name, page }, setSelection] = useState({ name: '', page: 1 })
  const [search] = useDebouncedValue(name, 200)
  const snapshots = useQuery({ ...snapshotsQuery(search, page), placeholderData: keepPreviousData })
  const pages = Math.max(page, snapshots.data?.totalPages ?? 1)
  const remove = useAction((id: string) => api.DELETE('/snapshots/{id}', { params: { path: { id } } }), 'snapshots')
  const columns: Column<Snapshot>[] = [
    { name: 'Name', render: (row) => row.name },
    { name: 'State', render: (row) => <StateBadge state={row.state} reason={row.errorReason} /> },
    { name: 'Source', render: (row) => <Text>{row.imageName ?? (row.buildInfo ? 'a Dockerfile' : row.sourceSandboxId ? 'a sandbox' : '–')}</Text> },
    { name: 'Default resources', render: (row) => <Text>{`${row.cpu} CPU, ${row.mem} GiB, ${row.disk} GiB disk`}</Text> },
    { name: 'Created', render: (row) => <RelativeTime timestamp={row.createdAt} /> },
    {
      name: '',
      render: (row) =>
        row.general ? (
          <Text c="dimmed">
            built in
          </Text>
        ) : (
          <Group gap="xs" wrap="nowrap" justify="flex-end">
            {row.buildInfo ? (
              <Button variant="default" size="compact-sm" onClick={() => setLogSnapshot(row)}>
                Log
              </Button>
            ) : null}
            <ConfirmButton
              label="Delete"
              message={`You will no longer be able to create sandboxes from ${row.name}. Existing sandboxes are not affected.`}
              onConfirm={() => remove.mutate(row.id)}
            />
          </Group>
        ),
    },
  ]
  return (
    <>
      <Listing
        title="Snapshots"
        description="Sandboxes start from snapshots. Create one from an image, a Dockerfile or a sandbox."
        emptyMessage={page > 1 ? 'No more snapshots.' : search ? 'No matching snapshots.' : 'No snapshots yet.'}
        EmptyIcon={Layers}
        rows={snapshots.data?.items}
        error={snapshots.error}
        columns={columns}
        getRowKey={(row) => row.id}
        actions={<CreateSnapshot />}
      >
        <Group justify="space-between">
          <TextInput aria-label="Search" placeholder="Search" leftSection={<Search size={14} />} value={name} onChange={(event) => setSelection({ name: event.currentTarget.value, page: 1 })} />
          <Pagination hideWithOnePage withControls={false} total={pages} value={page} onChange={(next) => setSelection({ name, page: next })} />
        </Group>
      </Listing>
      <Modal opened={logSnapshot !== undefined} onClose={() => setLogSnapshot(undefined)} title={`Build of ${logSnapshot?.name}`} size="xl">
        {logSnapshot ? <BuildLog id={logSnapshot.id} /> : null}
      </Modal>
    </>
  )
}

function CreateSnapshot(): ReactNode {
  const [source, setSource] = useState('imageName')
  const create = useSubmit(
    ({ name = '', imageName, dockerfile, cpu, memory, disk }: Record<string, string>) =>
      api.POST('/snapshots', {
        body: {
          name,
          imageName,
          buildInfo: dockerfile ? { dockerfileContent: dockerfile } : undefined,
          cpu: cpu ? Number(cpu) : undefined,
          memory: memory ? Number(memory) : undefined,
          disk: disk ? Number(disk) : undefined,
        },
      }),
    'snapshots',
  )
  return (
    <Dialog label="New snapshot" onSubmit={create}>
      <TextInput name="name" label="Name" required data-autofocus />
      <SegmentedControl
        aria-label="Source"
        value={source}
        onChange={setSource}
        data={[
          { value: 'imageName', label: 'Image' },
          { value: 'dockerfile', label: 'Dockerfile' },
        ]}
      />
      {source === 'imageName' ? (
        <TextInput name="imageName" label="Image" placeholder="debian:12.9" description="Use a fixed tag instead of “latest”." required />
      ) : (
        <Textarea name="dockerfile" label="Dockerfile" placeholder={'FROM debian:12.9\nRUN apt-get update'} autosize minRows={6} required styles={{ input: { fontFamily: 'var(--font-mono)' } }} />
      )}
      <SimpleGrid cols={3}>
        <NumberInput name="cpu" label="CPUs" placeholder="1" min={1} allowDecimal={false} />
        <NumberInput name="memory" label="Memory (GiB)" placeholder="1" min={1} allowDecimal={false} />
        <NumberInput name="disk" label="Disk (GiB)" placeholder="3" min={1} allowDecimal={false} />
      </SimpleGrid>
    </Dialog>
  )
}

function BuildLog({ id }: { id: string }): ReactNode {
  const [text, setText] = useState('')
  const bottomRef = useRef<HTMLDivElement>(null)
  useEffect(() => {
    const controller = new AbortController()
    const streamLog = async (): Promise<void> => {
      const response = await fetchWithAuth(`/api/snapshots/${id}/build-logs?follow=true`, { signal: controller.signal })
      const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader()
      for (let result = await reader?.read(); result && !result.done; result = await reader?.read()) {
        const chunk = result.value
        setText((previous) => previous + chunk)
      }
    }
    streamLog().catch((error: unknown) => {
      if (!controller.signal.aborted) setText((previous) => `${previous}\n${errorMessage(error)}`)
    })
    return () => controller.abort()
  }, [id])
  useEffect(() => {
    bottomRef.current?.scrollIntoView()
  }, [text])
  return (
    <>
      <Code block>{text || 'No output yet.'}</Code>
      <div ref={bottomRef} />
    </>
  )
}
