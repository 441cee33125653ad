import { NativeSelect, NumberInput, SimpleGrid, TextInput, Textarea } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { allSnapshots, api } from '../../api/client'
import { Dialog } from '../../components/Dialog'
import { useAction } from '../../components/feedback'
import { useRegions } from '../nodes'

export function CreateSandbox(): ReactNode {
  const snapshots = useQuery({ queryKey: ['snapshots'], queryFn: allSnapshots })
  const regions = useRegions()
  const names = snapshots.data?.filter((snapshot) => snapshot.state === 'active').map((snapshot) => snapshot.name)
  const create = useAction(
    (fields: Record<string, string>) =>
      api.POST('/sandbox', {
        body: {
          name: fields.name,
          snapshot: fields.snapshot,
          target: fields.target,
          autoStopInterval: fields.autoStop === undefined ? undefined : Number(fields.autoStop),
          env: fields.env ? variables(fields.env) : undefined,
        },
      }),
    'sandboxes',
  )
  return (
    <Dialog label="New sandbox" onSubmit={create.mutateAsync}>
      <TextInput name="name" label="Name" placeholder="Defaults to the ID" data-autofocus />
      <SimpleGrid cols={{ base: 1, sm: 3 }}>
        <NativeSelect name="snapshot" label="Snapshot" data={[{ value: '', label: 'Default' }, ...(names ?? [])]} />
        <NativeSelect
          name="target"
          label="Region"
          data={[{ value: '', label: 'Default' }, ...regions]}
        />
        <NumberInput name="autoStop" label="Auto-stop (idle minutes)" placeholder="15 (0 disables auto-stop)" min={0} allowDecimal={false} />
      </SimpleGrid>
      <Textarea name="env" label="Environment variables" placeholder={'NAME=value\nOTHER=value'} autosize minRows={2} />
    </Dialog>
  )
}

/** `NAME=value` lines. */
function variables(text: string): Record<string, string> {
  const lines = text.split('\n').filter((line) => line.trim() !== '')
  return Object.fromEntries(
    lines.map((line) => {
      const at = line.indexOf('=')
      if (at < 1) throw new Error(`“${line}” is not NAME=value`)
      return [line.slice(0, at).trim(), line.slice(at + 1)]
    }),
  )
}
