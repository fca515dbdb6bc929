package link

import (
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"

	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/kv"
)

// numberStore holds this node's heartbeat numbers. It works without a sender, so that a catch-up never waits for a link to start.
type numberStore struct {
	disk Store

	mu     sync.Mutex
	synced map[bucket.LinkID]numbers // never ahead of the disk
}

func (s *numberStore) readCached(id bucket.LinkID) numbers {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.synced[id]
}

// loadNumbers reads a link's numbers from the disk. They may not be synced yet.
func (s *numberStore) loadNumbers(id bucket.LinkID) (numbers, error) {
	stored, err := s.disk.GetMeta(nameEntry(id, entryNumbers))
	return decodeNumbers(stored), err
}

// raiseNumbers durably raises a link's numbers, and returns them.
func (s *numberStore) raiseNumbers(ctx context.Context, id bucket.LinkID, to numbers) (numbers, error) {
	if stored := s.readCached(id); stored.issued.covers(to.issued) && stored.heard.number >= to.heard.number {
		return stored, nil
	}
	var raised numbers
	err := s.disk.UpdateMeta(ctx, nameEntry(id, entryNumbers), func(old []byte) ([]byte, error) {
		raised = decodeNumbers(old).raiseTo(to)
		return raised.appendTo([]byte{entryVersion}), nil
	})
	if err != nil {
		return numbers{}, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.synced[id] = s.synced[id].merge(raised)
	return s.synced[id], nil
}

// fillCache must precede the first heartbeat of a link. It stores the numbers again, because a concurrent copy may not have synced them.
func (s *numberStore) fillCache(ctx context.Context, id bucket.LinkID) error {
	stored, err := s.loadNumbers(id)
	if err == nil {
		_, err = s.raiseNumbers(ctx, id, stored)
	}
	return err
}

func (s *numberStore) pruneCache(keep []bucket.LinkID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.synced, func(id bucket.LinkID, _ numbers) bool { return !slices.Contains(keep, id) })
}

// NumberList holds one node's heartbeat numbers for all links.
type NumberList []linkNumbers

type linkNumbers struct {
	link    bucket.LinkID
	numbers numbers
}

// Append appends the encoding of l.
func (l NumberList) Append(dst []byte) []byte {
	return wire.AppendList(append(dst, messageVersion), l, func(dst []byte, n linkNumbers) []byte {
		return n.numbers.appendTo(binary.BigEndian.AppendUint64(dst, uint64(n.link)))
	})
}

// DecodeNumberList is the inverse of [NumberList.Append].
func DecodeNumberList(b []byte) (NumberList, error) {
	const minEntryBytes = 12
	rd := wire.NewReader(b)
	rd.Version(messageVersion)
	list := wire.ReadList(rd, minEntryBytes, math.MaxInt32, func() linkNumbers {
		return linkNumbers{bucket.LinkID(rd.Uint64()), readNumbers(rd)}
	})
	return list, rd.Finish("heartbeat numbers")
}

// ListNumbers serves another node's [Service.CopyNumbers].
func (s *Service) ListNumbers() (list NumberList, err error) {
	for _, id := range s.listLinks() {
		stored, err := s.numbers.loadNumbers(id)
		if err != nil {
			return nil, err
		}
		list = append(list, linkNumbers{id, stored})
	}
	return list, nil
}

// CopyNumbers stores the heartbeat numbers of a node from which this node has merged partitions. The merge must count only if this
// succeeds, so that the numbers survive rebalancing and lost disks as the records do. Without links it sends nothing.
func (s *Service) CopyNumbers(ctx context.Context, source kv.NodeID) error {
	links := s.listLinks()
	if len(links) == 0 {
		return nil
	}
	list, err := s.cfg.Members.FetchLinkNumbers(ctx, source)
	for _, got := range list {
		if err == nil && slices.Contains(links, got.link) {
			_, err = s.numbers.raiseNumbers(ctx, got.link, got.numbers) // rule heartbeat-copy
		}
	}
	if err != nil {
		return fmt.Errorf("copy the heartbeat numbers of links: %w", err)
	}
	return nil
}
