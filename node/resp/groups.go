package resp

import (
	"bytes"

	"github.com/starling-kv/starling/kv"
)

// This file says where commands are done that concern several keys. Keys of one group have one
// home, which does the command in one step.

const errCrossGroup = Error("ERR these keys are not in one group, and so do not change in one step: use a database from 8 on, " +
	"whose keys are all one group (redis://HOST:PORT/8), or give the keys one {tag} in their names")

// commonHomeKey returns the key at whose home all the named keys can be changed in one step: the only one,
// or that of their group.
func (c *client) commonHomeKey(names [][]byte) (kv.Key, error) {
	key := func(name []byte) kv.Key { return kv.Key{Bucket: c.bucket, Name: string(name)} }
	site := key(names[0])
	group, grouped := site.Group()
	for _, name := range names[1:] {
		if bytes.Equal(name, names[0]) {
			continue
		}
		if of, ok := key(name).Group(); !grouped || !ok || of != group {
			return kv.Key{}, errCrossGroup
		}
		site = group
	}
	return site, nil
}

// groupHomeKey is common for what may also want other keys of the group.
func (c *call) groupHomeKey(names [][]byte) (kv.Key, error) {
	site, err := c.client.commonHomeKey(names)
	if group, ok := site.Group(); ok {
		site = group
	}
	return site, err
}

// maxAtomicRead is the most keys of a read that runs at their home. A larger read would hold up the whole group, and
// might not end within the deadline of one request, so it reads each key separately.
const maxAtomicRead = 10_000

// chooseHome returns the key at whose home the command is to be done, if one decides about it. Commands
// that read or write several keys are atomic if these are one group.
func (c *call) chooseHome(cmd *Spec) (site kv.Key, yes bool, err error) {
	if cmd.Keys == OneKey {
		return c.Key(1), cmd.Flags&RunsAtHome != 0 || c.readsWatched(), nil
	}
	names := c.keyNames(cmd)
	if len(names) == 0 || cmd.Flags&NoScript != 0 {
		return site, false, nil
	}
	site, err = c.client.commonHomeKey(names)
	if cmd.Flags&RunsAtHome != 0 {
		return site, true, err
	}
	return site, err == nil && len(names) > 1 && (cmd.Flags&Writes != 0 || len(names) <= maxAtomicRead && c.HasHomes()), nil
}

// keyNames returns the words that are keys.
func (c *call) keyNames(cmd *Spec) (names [][]byte) {
	for _, at := range cmd.Keys.Positions(c.Args) {
		names = append(names, c.Args[at])
	}
	return names
}
