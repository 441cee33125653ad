import { Checkbox, NumberInput, PasswordInput, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { HardDrive } from 'lucide-react'
import type { ReactNode } from 'react'

import { type Volume, api } from '../api/client'
import { useNodeNames } from '../api/cluster'
import { VOLUMES } from '../api/queries'
import { Dialog } from '../components/Dialog'
import { Confirm, useAction, useSubmit } from '../components/feedback'
import { type Column, Listing } from '../components/Listing'
import { RelativeTime, State } from '../components/values'
import { bytes } from '../format'

const bucketOf = ({ endpoint, bucket, prefix }: NonNullable<Volume['bucket']>): string => [endpoint, bucket, prefix].filter(Boolean).join('/')

export function Volumes(): ReactNode {
  const list = useQuery(VOLUMES)
  const nodeName = useNodeNames()
  const create = useSubmit(
    ({ name = '', size }: Record<string, string>) => api.POST('/volumes', { body: { name, size: size ? Number(size) : undefined } }),
    'volumes',
  )
  const mount = useSubmit(
    ({ name = '', readOnly, bucket = '', accessKeyId = '', secretAccessKey = '', ...place }: Record<string, string>) =>
      api.POST('/volumes', { body: { name, bucket: { ...place, bucket, accessKeyId, secretAccessKey, readOnly: readOnly !== undefined } } }),
    'volumes',
  )
  const remove = useAction((volumeId: string) => api.DELETE('/volumes/{volumeId}', { params: { path: { volumeId } } }), 'volumes')
  const columns: Column<Volume>[] = [
    { name: 'Name', show: (row) => row.name },
    { name: 'State', show: (row) => <State state={row.state} reason={row.errorReason} /> },
    {
      name: 'Used',
      show: (row) => (
        <Text>{row.bucket ? '' : `${row.usedBytes === undefined ? '?' : bytes(row.usedBytes ?? 0)} of ${row.size} GiB`}</Text>
      ),
    },
    { name: 'Location', show: (row) => <Text>{row.bucket ? bucketOf(row.bucket) : `${row.target} / ${nodeName(row.runnerId)}`}</Text> },
    { name: 'Last checkpoint', show: (row) => <RelativeTime at={row.backupCreatedAt} /> },
    {
      name: '',
      show: (row) => (
        <Confirm
          label="Delete"
          question={row.bucket ? `Sandboxes will no longer be able to mount ${row.name}. The bucket’s objects are kept.` : `This permanently deletes all files in ${row.name}.`}
          onConfirm={() => remove.mutate(row.id)}
        />
      ),
    },
  ]
  return (
    <Listing
      title="Volumes"
      description="A volume’s files outlive every sandbox, and many sandboxes can use them at once."
      empty="No volumes yet. Add one, and mount it when you create a sandbox."
      EmptyIcon={HardDrive}
      rows={list.data}
      error={list.error}
      columns={columns}
      idOf={(row) => row.id}
      actions={
        <>
          <Dialog label="Mount a bucket" variant="default" onSubmit={mount}>
            <TextInput name="name" label="Name" required data-autofocus />
            <TextInput name="bucket" label="Bucket" required />
            <TextInput name="prefix" label="Prefix" placeholder="path/in/bucket" />
            <TextInput name="endpoint" label="Endpoint" placeholder="Leave empty for Amazon S3" />
            <TextInput name="region" label="Region" placeholder="us-east-1" />
            <TextInput name="accessKeyId" label="Access key ID" required autoComplete="off" />
            <PasswordInput name="secretAccessKey" label="Secret access key" required autoComplete="off" />
            <Checkbox name="readOnly" label="Read-only" />
          </Dialog>
          <Dialog label="New volume" onSubmit={create}>
            <TextInput name="name" label="Name" required data-autofocus />
            <NumberInput name="size" label="Size (GiB)" min={1} allowDecimal={false} />
          </Dialog>
        </>
      }
    />
  )
}
