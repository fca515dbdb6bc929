package keytable

import "testing"

func TestEntryLivesWhileItHasUsers(t *testing.T) {
	var table Table[string, int]
	created := 0
	join := func(key string) *Entry[int] { return table.Join(key, 2, func() int { created++; return created }) }
	first, second, other := join("a"), join("a"), join("b")
	if first != second || first.Value != 1 || other.Value != 2 {
		t.Fatalf("the users got the entries %v, %v and %v, want one entry for each key", first, second, other)
	}
	if join("a") != nil {
		t.Error("a third user joined a key whose limit is 2")
	}
	if table.Leave("a", first) || !table.Leave("a", second) || table.Len() != 1 {
		t.Error("the entry was not removed when its last user left")
	}
	if again := join("a"); again.Value != 3 {
		t.Errorf("a key that is used again has the value %d, want a new one", again.Value)
	}
}
