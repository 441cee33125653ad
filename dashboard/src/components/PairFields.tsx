// A form section with any number of rows, each with a key and a value.

import { Button, Group, NativeSelect, Stack, Text, TextInput } from '@mantine/core'
import { Plus, X } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import type { Fields } from './Dialog'
import { IconButton } from './IconButton'

interface Field {
  label: string
  required?: boolean
  options?: (string | { value: string; label: string })[]
}

interface Props {
  title: string
  /** The singular noun for a row. It also prefixes the names of the form fields. */
  noun: string
  keyField: Field
  valueField: Field
}

export function PairFields({ title, noun, keyField, valueField }: Props): ReactNode {
  const [rows, setRows] = useState<number[]>([])
  const hasNoOptions = [keyField, valueField].some(({ options }) => options?.length === 0)
  return (
    <Stack gap="xs" role="group" aria-label={title}>
      <Group justify="space-between">
        <Text fw={500}>{title}</Text>
        {hasNoOptions ? (
          <Text c="dimmed">None available</Text>
        ) : (
          <Button variant="subtle" size="compact-sm" leftSection={<Plus size={14} />} onClick={() => setRows([...rows, (rows.at(-1) ?? 0) + 1])}>
            Add {noun}
          </Button>
        )}
      </Group>
      {rows.map((row) => (
        <Group key={row} gap="xs" wrap="nowrap">
          <Input name={`${noun}.key.${row}`} required {...keyField} />
          <Input name={`${noun}.value.${row}`} {...valueField} />
          <IconButton label={`Remove ${noun}`} Icon={X} onClick={() => setRows(rows.filter((other) => other !== row))} />
        </Group>
      ))}
    </Stack>
  )
}

function Input({ label, options, ...props }: Field & { name: string }): ReactNode {
  return options ? <NativeSelect aria-label={label} data={options} flex={1} {...props} /> : <TextInput aria-label={label} placeholder={label} flex={1} {...props} />
}

/** Extracts the submitted rows of a `PairFields`. */
export function pairs(fields: Fields, noun: string): [string, string][] {
  return Object.entries(fields)
    .filter(([name]) => name.startsWith(`${noun}.key.`))
    .map(([name, key]) => [key, fields[name.replace('.key.', '.value.')] ?? ''])
}
