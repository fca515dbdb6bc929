package kv

import "testing"

// Keys that can change together atomically (a group) have different hashes, but must fall into the same
// partition, whatever the number of partitions.
func TestGroupsArePlacedTogether(t *testing.T) {
	for _, c := range []struct {
		a, b     Key
		together bool
	}{
		{Key{Bucket: "q~one", Name: "a"}, Key{Bucket: "q~one", Name: "b"}, true},
		{Key{Bucket: "q~one", Name: "a"}, Key{Bucket: "r~one", Name: "a"}, false},
		{Key{Bucket: "q~tag", Name: "{x}a"}, Key{Bucket: "q~tag", Name: "b{x}{y}"}, true},
		{Key{Bucket: "q~tag", Name: "{x}"}, Key{Bucket: "q~tag", Name: "{x}{y}"}, true},
		{Key{Bucket: "q~tag", Name: "{x}a"}, Key{Bucket: "q~tag", Name: "{y}a"}, false},
		{Key{Bucket: "q~tag", Name: "{}a"}, Key{Bucket: "q~tag", Name: "{}b"}, false},
		{Key{Bucket: "q~tag", Name: "a"}, Key{Bucket: "q~tag", Name: "b"}, false},
		{Key{Bucket: "q~tag", Name: "x"}, Key{Bucket: "q~tag", Name: "a:{x}"}, false},
		{Key{Bucket: "q~slot", Name: "x"}, Key{Bucket: "q~slot", Name: "a:{x}"}, true},
		{Key{Bucket: "q~slot", Name: "{x}"}, Key{Bucket: "q~slot", Name: "b{x}{y}"}, true},
		{Key{Bucket: "q~slot", Name: "a{{x}}"}, Key{Bucket: "q~slot", Name: "{x"}, true},
		{Key{Bucket: "q~slot", Name: "{}a"}, Key{Bucket: "q~slot", Name: "{}b"}, false},
		{Key{Bucket: "q~slot", Name: "a"}, Key{Bucket: "q~slot", Name: "b"}, false},
		{Key{Bucket: "q", Name: "{x}a"}, Key{Bucket: "q", Name: "{x}b"}, false},
	} {
		a, b := c.a.Hash(), c.b.Hash()
		if a == b || a>>48 == b>>48 != c.together {
			t.Errorf("%v and %v: hashes %x and %x, want same partition: %v", c.a, c.b, a, b, c.together)
		}
		if group, ok := c.a.Group(); ok {
			if again, _ := group.Group(); again != group || group.Hash()>>48 != a>>48 {
				t.Errorf("%v represents the group of %v, but its own group is %v or its partition differs", group, c.a, again)
			}
		}
	}
	for bucket, valid := range map[string]bool{
		"q~one": true, "q~tag": true, "q~slot": true, "~tag": false, "~one": false, "q~two": false, "q~one~one": false,
	} {
		if err := (Key{Bucket: bucket, Name: "a"}).Validate(); err == nil != valid || Grouped(bucket) && !valid && bucket != "q~one~one" {
			t.Errorf("bucket %s: %v", bucket, err)
		}
	}
}
