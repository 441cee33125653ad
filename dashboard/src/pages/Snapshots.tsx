import { Button, Code, Group, Modal, NumberInput, SegmentedControl, SimpleGrid, Text, TextInput, Textarea } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { Layers } from 'lucide-react'
import { type ReactNode, useEffect, useRef, useState } from 'react'

import { type Snapshot, api } from '../api/client'
import { SNAPSHOTS } from '../api/queries'
import { Dialog } from '../components/Dialog'
import { Confirm, errorMessage, useAction, useSubmit } from '../components/feedback'
import { type Column, Listing } from '../components/Listing'
import { RelativeTime, State } from '../components/values'
import { credentials } from '../session'

export function Snapshots(): ReactNode {
  const [followed, setFollowed] = useState<Snapshot>()
  const list = useQuery(SNAPSHOTS)
  const remove = useAction((id: string) => api.DELETE('/snapshots/{id}', { params: { path: { id } } }), 'snapshots')
  const columns: Column<Snapshot>[] = [
    { name: 'Name', show: (row) => row.name },
    { name: 'State', show: (row) => <State state={row.state} reason={row.errorReason} /> },
    { name: 'Source', show: (row) => <Text>{row.imageName ?? (row.buildInfo ? 'a Dockerfile' : row.sourceSandboxId ? 'a sandbox' : '–')}</Text> },
    { name: 'Default resources', show: (row) => <Text>{`${row.cpu} CPU, ${row.mem} GiB, ${row.disk} GiB disk`}</Text> },
    { name: 'Created', show: (row) => <RelativeTime at={row.createdAt} /> },
    {
      name: '',
      show: (row) =>
        row.general ? (
          <Text c="dimmed">
            built in
          </Text>
        ) : (
          <Group gap="xs" wrap="nowrap" justify="flex-end">
            {row.buildInfo ? (
              <Button variant="default" size="compact-sm" onClick={() => setFollowed(row)}>
                Log
              </Button>
            ) : null}
            <Confirm
              label="Delete"
              question={`You will no longer be able to create sandboxes from ${row.name}. Existing sandboxes are not affected.`}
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
        empty="No snapshots yet."
        EmptyIcon={Layers}
        rows={list.data}
        error={list.error}
        columns={columns}
        idOf={(row) => row.id}
        actions={<CreateSnapshot />}
      />
      <Modal opened={followed !== undefined} onClose={() => setFollowed(undefined)} title={`Build of ${followed?.name}`} size="xl">
        {followed ? <BuildLog id={followed.id} /> : null}
      </Modal>
    </>
  )
}

function CreateSnapshot(): ReactNode {
  const [from, setFrom] = useState('imageName')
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
        value={from}
        onChange={setFrom}
        data={[
          { value: 'imageName', label: 'Image' },
          { value: 'dockerfile', label: 'Dockerfile' },
        ]}
      />
      {from === 'imageName' ? (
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
  const end = useRef<HTMLDivElement>(null)
  useEffect(() => {
    const stop = new AbortController()
    const follow = async (): Promise<void> => {
      const response = await fetch(`/api/snapshots/${id}/build-logs?follow=true`, {
        headers: await credentials(),
        signal: stop.signal,
      })
      const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader()
      for (let part = await reader?.read(); part && !part.done; part = await reader?.read()) {
        const more = part.value
        setText((before) => before + more)
      }
    }
    follow().catch((error: unknown) => {
      if (!stop.signal.aborted) setText((before) => `${before}\n${errorMessage(error)}`)
    })
    return () => stop.abort()
  }, [id])
  useEffect(() => {
    end.current?.scrollIntoView()
  }, [text])
  return (
    <>
      <Code block>{text || 'No output yet.'}</Code>
      <div ref={end} />
    </>
  )
}
