package setting

import "testing"

func TestRemedyRunsAsPrinted(t *testing.T) {
	for _, c := range []struct{ setting, node, value, want string }{
		{"weight", "n1", "1.5", "starling cluster set n1 --weight=1.5"},
		{"zone", "rack 1", "a; b %s", "starling cluster set 'rack 1' --zone='a; b %s'"},
		{"zone", "-VALUE", "", "starling cluster set --zone='' -- -VALUE"},
		{"access", "n1", "open", "starling access open or starling access close"},
	} {
		if got := Find(c.setting).SuggestRemedy(c.node, c.value); got != "restore the setting, or run "+c.want {
			t.Errorf("got %q, want the command %q", got, c.want)
		}
	}
}
