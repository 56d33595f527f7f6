"""Tests that permission checks on inverted ranges (key > end) give the same results as the interval
tree in etcd 3.7.1."""

from __future__ import annotations

import pytest

from kvorum._member.auth.inverted_range_perms import PermissionIntervalTree

ETCD_VECTORS = [
    (
        "cf el rw bj d0 e0 il jl",
        "jb+ kc+ lh+ mf+ nf+ ob- pd- qm+ ra- sq+ tj+ us+ vj+ wp+ xn+ yl+ zh+",
    ),
    (
        "rw ce cn mx gv o0 oy gi c0 kr tw bx cw",
        "jc- ke- lc- mi+ nf- oj+ pe- qm+ ro+ sq+ te- ua- vo+ wk+ xh+ yi+ zg-",
    ),
    (
        "qv uv m0 u0",
        "me+ nd+ on+ pk+ qk+ rp+ sg+ ta+ ua+ vi- wg- xb- yv+ zl-",
    ),
    (
        "sw gu go n0 vw gr gs lr cg os ir qv rs",
        "ja+ kh+ lh+ mh+ nl+ ok+ pb+ qi+ rg+ sg+ tl+ um+ ve- wb- xh- yh- zs-",
    ),
    (
        "dj gk gu ev k0 o0 dl",
        "ja+ kh+ ld- mc- ne- oc- pc- qm+ rc- sl+ to+ ut+ vs+ wh+ xt+ yt+ ze-",
    ),
    (
        "ru gi qt dh ny eo sv jx ot ex uy lv it",
        "ha+ ib- jg- kc- le- me- nk+ ol+ pj+ qk+ rq+ sc+ tb+ ur+ vr+ wb+ xl+",
    ),
    (
        "cd gh hl ev ly jq ky lo",
        "hf- ie- jd- ki+ la- ml+ nl+ ob- pn+ qe- rb- sk+ tg- ur+ vt+ wk- xc-",
    ),
]
"""A list of (permissions, cases) pairs.

Permissions are listed in insertion order. Each is written as two characters: the start and the end
of its range. An end of 0 means that the range is open-ended. Each case is written as three
characters: the key, the range end, and the expected result (+ for allowed, - for denied).
"""


@pytest.mark.parametrize(("permissions", "cases"), ETCD_VECTORS)
def test_results_match_etcd_interval_tree(permissions: str, cases: str) -> None:
    tree = PermissionIntervalTree(
        (text[:1].encode(), None if text[1] == "0" else text[1:].encode())
        for text in permissions.split()
    )
    for case in cases.split():
        key, end, allowed = case
        assert tree.allows_inverted_range(key.encode(), end.encode()) is (allowed == "+"), case


def test_permission_with_empty_key_affects_tree_shape() -> None:
    assert not PermissionIntervalTree([(b"", None)]).allows_inverted_range(b"b", b"a")
    assert PermissionIntervalTree([(b"", None), (b"a", None), (b"b", b"c")]).allows_inverted_range(
        b"b", b"a"
    )
    assert not PermissionIntervalTree([]).allows_inverted_range(b"b", b"a")
