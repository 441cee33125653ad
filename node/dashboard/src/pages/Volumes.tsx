import { Checkbox, NumberInput, PasswordInput, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { HardDrive } from 'lucide-react'
import type { ReactNode } from 'react'

import { type Volume, api } from '../api/client'
import { useNodeNames } from '../api/cluster'
import { volumesQuery } from '../api/queries'
import { Dialog } from '../components/Dialog'
import { ConfirmButton, useAction, useSubmit } from '../components/feedback'
import { type Column, Listing } from '../components/Listing'
import { RelativeTime, StateBadge } from '../components/values'
import { formatBytes } from '../format'

const formatBucketPath = ({ endpoint, bucket, prefix }: NonNullable<Volume['bucket']>): string => [endpoint, bucket, prefix].filter(Boolean).join('/')

export function Volumes(): ReactNode {
  const volumes = useQuery(volumesQuery)
  const getNodeName = useNodeNames()
  const create = useSubmit(
    ({ name = '', size }: Record<string, string>) => api.POST('/volumes', { body: { name, size: size ? Number(size) : undefined } }),
    'volumes',
  )
  const mount = useSubmit(
    ({ name = '', readOnly, bucket = '', accessKeyId = '', secretAccessKey = '', ...bucketLocation }: Record<string, string>) =>
      api.POST('/volumes', { body: { name, bucket: { ...bucketLocation, bucket, accessKeyId, secretAccessKey, readOnly: readOnly !== undefined } } }),
    'volumes',
  )
  const remove = useAction((volumeId: string) => api.DELETE('/volumes/{volumeId}', { params: { path: { volumeId } } }), 'volumes')
  const columns: Column<Volume>[] = [
    { name: 'Name', render: (row) => row.name },
    { name: 'State', render: (row) => <StateBadge state={row.state} reason={row.errorReason} /> },
    {
      name: 'Used',
      render: (row) => (
        <Text>{row.bucket ? '' : `${row.usedBytes === undefined ? '?' : formatBytes(row.usedBytes ?? 0)} of ${row.size} GiB`}</Text>
      ),
    },
    { name: 'Location', render: (row) => <Text>{row.bucket ? formatBucketPath(row.bucket) : `${row.target} / ${getNodeName(row.runnerId)}`}</Text> },
    { name: 'Restore point', render: (row) => <RelativeTime timestamp={row.backupCreatedAt} /> },
    { name: 'Last failover', render: (row) => row.lastFailover && <RelativeTime timestamp={row.lastFailover.at} /> },
    {
      name: '',
      render: (row) => (
        <ConfirmButton
          label="Delete"
          message={row.bucket ? `Sandboxes will no longer be able to mount ${row.name}. The bucket’s objects are kept.` : `This permanently deletes all files in ${row.name}.`}
          onConfirm={() => remove.mutate(row.id)}
        />
      ),
    },
  ]
  return (
    <Listing
      title="Volumes"
      description="A volume’s files outlive every sandbox, and many sandboxes can use them at once."
      emptyMessage="No volumes yet. Add one, and mount it when you create a sandbox."
      EmptyIcon={HardDrive}
      rows={volumes.data}
      error={volumes.error}
      columns={columns}
      getRowKey={(row) => row.id}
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
