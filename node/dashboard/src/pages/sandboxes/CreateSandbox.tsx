import { Autocomplete, Divider, Input, NativeSelect, NumberInput, SegmentedControl, SimpleGrid, TextInput, Textarea } from '@mantine/core'
import { useDebouncedValue } from '@mantine/hooks'
import { keepPreviousData, useQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'

import { type CreateSandboxRequest, api, unwrap } from '../../api/client'
import { useRegions } from '../../api/cluster'
import { usePermissions } from '../../api/identity'
import { secretsQuery, snapshotsQuery, volumesQuery } from '../../api/queries'
import { Dialog, type FormValues } from '../../components/Dialog'
import { useSubmit } from '../../components/feedback'
import { PairFields, parsePairs } from '../../components/PairFields'
import { useNavigateIfMounted } from '../../components/hooks'
import { parseDotenv } from './dotenv'

const DEFAULT_OPTION = { value: '', label: 'Default' }

const optionalNumber = (field?: string): number | undefined => (field === undefined ? undefined : Number(field))

function toRequestBody(fields: FormValues): CreateSandboxRequest {
  return {
    name: fields.name?.trim(),
    target: fields.target,
    snapshot: fields.snapshot,
    buildInfo: fields.image ? { dockerfileContent: `FROM ${fields.image.trim()}\n` } : undefined,
    cpu: optionalNumber(fields.cpu),
    memory: optionalNumber(fields.memory),
    disk: optionalNumber(fields.disk),
    autoStopInterval: optionalNumber(fields.autoStop),
    env: parseDotenv(fields.env ?? ''),
    labels: Object.fromEntries(parsePairs(fields, 'label')),
    volumes: parsePairs(fields, 'volume').map(([volumeId, mountPath]) => ({ volumeId, mountPath })),
    secrets: parsePairs(fields, 'secret').map(([secret, variable]) => ({ [variable]: secret })),
  }
}

export function CreateSandbox(): ReactNode {
  const navigateIfMounted = useNavigateIfMounted()
  const create = useSubmit(async (fields: FormValues) => {
    const { id } = await unwrap(api.POST('/sandbox', { body: toRequestBody(fields) }))
    navigateIfMounted(`/sandboxes/${id}`)
  }, 'sandboxes')
  const regions = useRegions()
  return (
    <Dialog label="New sandbox" onSubmit={create}>
      <SimpleGrid cols={2}>
        <TextInput name="name" label="Name" placeholder="Optional" data-autofocus />
        <NativeSelect name="target" label="Region" data={[DEFAULT_OPTION, ...regions]} />
      </SimpleGrid>
      <SourceFields />
      <SimpleGrid cols={{ base: 2, sm: 4 }}>
        <NumberInput name="cpu" label="CPUs" placeholder="Default" min={1} allowDecimal={false} />
        <NumberInput name="memory" label="Memory (GiB)" placeholder="Default" min={1} allowDecimal={false} />
        <NumberInput name="disk" label="Disk (GiB)" placeholder="Default" min={1} allowDecimal={false} />
        <NumberInput name="autoStop" label="Auto-stop (min)" placeholder="15; 0 is off" min={0} allowDecimal={false} />
      </SimpleGrid>
      <Textarea
        name="env"
        label="Environment variables"
        description="Enter one variable per line, or paste a .env file."
        placeholder="NAME=value"
        autosize
        minRows={2}
        maxRows={10}
        spellCheck={false}
        styles={{ input: { fontFamily: 'var(--font-mono)' } }}
      />
      <Attachments />
      <Divider />
    </Dialog>
  )
}

function SourceFields(): ReactNode {
  const [source, setSource] = useState('Snapshot')
  const [snapshot, setSnapshot] = useState('')
  const [search] = useDebouncedValue(snapshot, 200)
  const { data } = useQuery({ ...snapshotsQuery(search), placeholderData: keepPreviousData })
  const names = data?.items.filter(({ state }) => state === 'active').map(({ name }) => name)
  return (
    <SimpleGrid cols={{ base: 1, xs: 2 }}>
      <Input.Wrapper label="Source" labelElement="div">
        <SegmentedControl aria-label="Source" fullWidth data={['Snapshot', 'Image']} value={source} onChange={setSource} />
      </Input.Wrapper>
      {source === 'Image' ? (
        <TextInput name="image" label="Image" placeholder="python:3.13-slim" required />
      ) : (
        <Autocomplete name="snapshot" label="Snapshot" placeholder="Default" value={snapshot} onChange={setSnapshot} data={[...new Set(names)]} />
      )}
    </SimpleGrid>
  )
}

function Attachments(): ReactNode {
  const hasPermission = usePermissions()
  const { data: volumes = [] } = useQuery({ ...volumesQuery, enabled: hasPermission('read:volumes') })
  const { data: secrets = [] } = useQuery({ ...secretsQuery, enabled: hasPermission('manage:secrets') })
  return (
    <>
      <PairFields
        title="Volumes"
        itemName="volume"
        keyField={{ label: 'Volume', options: volumes.map(({ id, name }) => ({ value: id, label: name })) }}
        valueField={{ label: 'Mount path', required: true }}
      />
      <PairFields
        title="Secrets"
        itemName="secret"
        keyField={{ label: 'Secret', options: secrets.map(({ name }) => name) }}
        valueField={{ label: 'Variable name', required: true }}
      />
      <PairFields title="Labels" itemName="label" keyField={{ label: 'Label name' }} valueField={{ label: 'Label value' }} />
    </>
  )
}
