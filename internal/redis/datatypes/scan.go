package datatypes

import (
	"encoding/binary"
	"math/rand/v2"
	"strconv"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// A Redis cursor is a number, but the cluster resumes a listing from the last name returned. That name is
// therefore stored in the cluster as an ordinary value, with the cursor as its key, so that any node can
// continue the scan. The cursor is a hash of the position, so repeated scans reuse the same record.
const (
	cursorBucket = bucket.RedisCursors
	cursorTTL    = time.Hour
	// cursorBits is the width of a cursor. Some clients parse cursors as 64-bit floats, which hold 53 bits
	// exactly.
	cursorBits = 53
	// minScanCount is the smallest page size of a scan, in names, whatever COUNT the client requests.
	minScanCount = 100
	// MaxScanCount is the largest page size of a scan, in names.
	MaxScanCount = coordinator.MaxList
)

// saveCursor stores the name after which a scan continues, and returns its cursor. The scope identifies the
// bucket or collection that is scanned. An empty name means that the scan is complete, and yields the cursor
// 0.
func saveCursor(c *command.Call, scope, after string) (uint64, error) {
	if after == "" {
		return 0, nil
	}
	place := strconv.Itoa(len(scope)) + ":" + scope + after
	n := max(1, xxhash.Sum64String(place)>>(64-cursorBits))
	if err := c.Env.EnsureBucket(c.Ctx, cursorBucket); err != nil {
		return 0, err
	}
	_, err := c.Env.Cursors.Put(c.Ctx, coordinator.Put{Key: cursorKey(n), Value: []byte(place), TTL: cursorTTL, Overwrite: true})
	return n, err
}

func cursorKey(n uint64) kv.Key {
	return kv.Key{Bucket: cursorBucket, Name: string(binary.BigEndian.AppendUint64(nil, n))}
}

// loadCursor parses argument i as a cursor, and returns the name after which the scan continues.
func loadCursor(c *command.Call, i int, scope string) (string, error) {
	n, err := strconv.ParseUint(c.Text(i), 10, 64)
	if err != nil {
		return "", proto.Errorf("invalid cursor")
	}
	if n == 0 {
		return "", nil
	}
	if c.InProcedure {
		return "", proto.Errorf("invalid cursor: a script must use the cursor 0, which returns all results")
	}
	got, err := c.Env.Cursors.Query(c.Ctx, coordinator.Query{Key: cursorKey(n)})
	if err != nil {
		return "", err
	}
	begin := strconv.Itoa(len(scope)) + ":" + scope
	if place := string(got.Own.Data); got.Own.Exists && len(place) > len(begin) && place[:len(begin)] == begin {
		return place[len(begin):], nil
	}
	return "", proto.Errorf("invalid cursor: it belongs to another scan or is older than an hour: start again with 0")
}

// scanOptions holds the options of SCAN, HSCAN, SSCAN and ZSCAN.
type scanOptions struct {
	pattern  []byte // nil matches all names
	count    int
	typeName string // value of the option TYPE, which only SCAN uses
}

// parseScanOptions parses the options that start at argument i.
func parseScanOptions(c *command.Call, i int) (s scanOptions, err error) {
	s.count = minScanCount
	for ; i < len(c.Args); i += 2 {
		switch {
		case i+1 == len(c.Args):
			return s, proto.ErrSyntax
		case c.IsOption(i, "MATCH"):
			s.pattern = c.Args[i+1]
		case c.IsOption(i, "COUNT"):
			n, err := c.Int(i + 1)
			if err != nil {
				return s, err
			}
			if n < 1 {
				return s, proto.ErrSyntax
			}
			s.count = int(min(MaxScanCount, max(minScanCount, n)))
		case c.IsOption(i, "TYPE"):
			s.typeName = command.Lower(c.Args[i+1])
		default:
			return s, proto.ErrSyntax
		}
	}
	return s, proto.CheckPattern(s.pattern)
}

func handleScan(c *command.Call) error {
	after, err := loadCursor(c, 1, c.Bucket())
	if err != nil {
		return err
	}
	s, err := parseScanOptions(c, 2)
	if err != nil {
		return err
	}
	var names []string
	collect := func(keys []ListedKey) (err error) {
		for _, k := range keys {
			if err == nil && (s.typeName == "" || typeName(k.hasType) == s.typeName) {
				names, err = append(names, k.Name), c.Reserve(len(k.Name)+nameOverhead)
			}
		}
		return err
	}
	next, err := scanKeys(c, after, s, collect)
	c.WriteArray(2)
	c.WriteText(strconv.FormatUint(next, 10))
	c.WriteTexts(names)
	return err
}

// nameOverhead is the approximate memory of a listed name apart from its bytes.
const nameOverhead = 64

// scanKeys calls visit with the next page of a scan, and returns the cursor for the rest. A script or
// transaction that runs atomically gets all pages, because it cannot store a cursor.
func scanKeys(c *command.Call, after string, s scanOptions, visit func([]ListedKey) error) (next uint64, err error) {
	bucket := c.Bucket()
	if c.InProcedure {
		return 0, forEachKeyPage(c, bucket, s.pattern, visit)
	}
	page, err := ListKeys(c, bucket, s.pattern, after, s.count)
	if err == nil {
		err = visit(page.Keys)
	}
	if err != nil {
		return 0, err
	}
	return saveCursor(c, bucket, page.Next)
}

// ListedKey is one key of a listing.
type ListedKey struct{ coordinator.ListedKey }

func (k ListedKey) hasType(kind kv.ItemKind) bool {
	if kind == 0 {
		return k.Values > 0
	}
	return k.Has(kind)
}

// KeyPage is one page of a listing of keys.
type KeyPage struct {
	Keys []ListedKey
	Next string
}

// ListKeys lists up to limit keys of a bucket, starting after the given name, and returns those that match
// the pattern. A nil pattern matches all keys.
func ListKeys(c *command.Call, bucket string, pattern []byte, after string, limit int) (KeyPage, error) {
	begin := proto.LiteralPrefix(pattern)
	got, err := c.List(coordinator.List{Bucket: bucket, Prefix: begin, After: after, Limit: limit})
	page := KeyPage{Next: got.Next}
	for _, k := range got.Keys {
		if pattern == nil || proto.Match(pattern, []byte(k.Name)) {
			page.Keys = append(page.Keys, ListedKey{k})
		}
	}
	return page, err
}

// forEachKeyPage calls visit with each page of the bucket's keys that match the pattern.
func forEachKeyPage(c *command.Call, bucket string, pattern []byte, visit func([]ListedKey) error) error {
	for after := ""; ; {
		page, err := ListKeys(c, bucket, pattern, after, MaxScanCount)
		if err == nil {
			err = visit(page.Keys)
		}
		if after = page.Next; err != nil || after == "" {
			return err
		}
	}
}

func handleDBSize(c *command.Call) error {
	n := 0
	err := forEachKeyPage(c, c.Bucket(), nil, func(keys []ListedKey) error {
		n += len(keys)
		return nil
	})
	c.WriteInt(int64(n))
	return err
}

func handleKeys(c *command.Call) error {
	if err := proto.CheckPattern(c.Args[1]); err != nil {
		return err
	}
	var names []string
	err := forEachKeyPage(c, c.Bucket(), c.Args[1], func(keys []ListedKey) error {
		for _, k := range keys {
			if err := c.Reserve(len(k.Name) + nameOverhead); err != nil {
				return err
			}
			names = append(names, k.Name)
		}
		return nil
	})
	c.WriteTexts(names)
	return err
}

// handleRandomKey avoids reading all keys. It generates a random string, lists one page of the keys that sort
// after that string, and picks one of them.
func handleRandomKey(c *command.Call) error {
	after := strconv.FormatUint(rand.Uint64(), 36)
	for _, from := range []string{after, ""} {
		for more := true; more; more = from != "" { // an empty page is not necessarily the last
			page, err := ListKeys(c, c.Bucket(), nil, from, MaxScanCount)
			if err != nil {
				return err
			}
			if n := len(page.Keys); n > 0 {
				c.WriteText(page.Keys[rand.IntN(n)].Name)
				return nil
			}
			from = page.Next
		}
	}
	c.WriteNull()
	return nil
}

// DeleteAllKeys deletes the keys of a bucket one by one.
func DeleteAllKeys(c *command.Call, bucket string) error {
	return forEachKeyPage(c, bucket, nil, func(keys []ListedKey) error {
		return c.Parallel(len(keys), func(one *command.Call, i int) error {
			_, err := one.DeleteKey(kv.Key{Bucket: bucket, Name: keys[i].Name})
			return err
		})
	})
}
