package doctor

import (
	"cmp"
	"maps"
	"strings"
	"testing"

	"github.com/starling-kv/starling/node/api/schema"
)

func TestExamineBucketUpgrade(t *testing.T) {
	type settings = map[string]string
	home := new(true)
	for _, c := range []struct {
		name     string
		settings settings
		bucket   schema.Bucket
		smallest uint8  // the smallest n of the bucket's records
		want     string // for each finding, its command or else its remedy, joined with "; "
	}{
		{name: "healthy database", bucket: schema.Bucket{Bucket: "redis-0~one", Home: home}, smallest: 3},
		{name: "cluster mode", settings: settings{"redis-mode": "cluster"}, bucket: schema.Bucket{Bucket: "redis-0~slot", Home: home}},
		{
			name: "hash tags without a mode", settings: settings{"redis-mode": ""},
			bucket: schema.Bucket{Bucket: "redis-2~slot", Home: home, N: 5},
			want: "starling bucket set redis-2~one --policy lww --home --reap-after 5m --n 5 && " +
				"starling bucket copy redis-2~slot redis-2~one && starling bucket delete redis-2~slot --with-keys",
		},
		{
			name: "named bucket without a mode", settings: settings{"redis-mode": "", "redis-buckets": "jobs~slot"},
			bucket: schema.Bucket{Bucket: "jobs~slot", Home: home},
			want:   "if its clients send any, stop them, and move it to a ~one bucket, as docs/import-export.md describes",
		},
		{name: "no homes", bucket: schema.Bucket{Bucket: "redis-1"}, want: "starling bucket set redis-1 --home"},
		{name: "no homes, and w=1", bucket: schema.Bucket{Bucket: "redis-1", W: "1"}, want: "starling bucket set redis-1 --w quorum --home"},
		{name: "not a database", bucket: schema.Bucket{Bucket: "redis-16"}},
		{
			name: "redis-n comes before homes", settings: settings{"redis-n": "2"}, bucket: schema.Bucket{Bucket: "redis-1"}, smallest: 2,
			want: "starling bucket set redis-1 --n 2; remove it before a node's upgrade",
		},
		{
			name: "homes ignore redis-n", settings: settings{"redis-n": "2"}, bucket: schema.Bucket{Bucket: "redis-1~one", Home: home},
			want: "remove it before a node's upgrade",
		},
		{
			name: "redis-w", settings: settings{"redis-w": "all"}, bucket: schema.Bucket{Bucket: "redis-1~one", Home: home},
			want: "starling bucket set redis-1~one --w all; remove it before a node's upgrade",
		},
		{
			name: "redis-r for another n", settings: settings{"redis-r": "2"}, bucket: schema.Bucket{Bucket: "redis-1~one", Home: home, N: 5},
			want: "remove it before a node's upgrade",
		},
		{name: "smaller n", bucket: schema.Bucket{Bucket: "-lists"}, smallest: 2, want: "starling export -- -lists | starling import -"},
		{name: "the bucket's own n", bucket: schema.Bucket{Bucket: "lists", N: 2}, smallest: 2},
		{name: "n is being changed", bucket: schema.Bucket{Bucket: "lists", N: 5, NInUse: []int{3, 5}}, smallest: 3},
		{name: "default TTL", bucket: schema.Bucket{Bucket: "sessions", TTL: "30m"}, want: "pass it a TTL if it should renew the expiry"},
	} {
		shared := settings{
			"default-n": "3", "default-r": "quorum", "default-w": "quorum",
			"redis-n": "3", "redis-r": "quorum", "redis-w": "quorum", "redis-mode": "standalone", "redis-buckets": "",
		}
		maps.Copy(shared, c.settings)
		all := Buckets{Settings: schema.Settings{Shared: shared}, List: schema.BucketList{Buckets: []schema.ListedBucket{{Bucket: c.bucket}}}}
		if c.smallest > 0 {
			all.SmallestN = map[string]schema.RecordDigest{c.bucket.Bucket: {Bucket: c.bucket.Bucket, NMax: c.smallest}}
		}
		var got []string
		for _, f := range ExamineBucketUpgrade(all) {
			got = append(got, cmp.Or(f.Command, f.Remedy))
		}
		if got := strings.Join(got, "; "); got != c.want {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}
