"""Tests for the comparison of filters."""

from hypothesis import given
from hypothesis import strategies as st

from broker.filters.group_filter import EVERYTHING, normal_filter, widest, with_filter

TAGS = ("a", "b", "c")
filters = st.one_of(
    st.lists(st.sampled_from((*TAGS, "*"))).map(lambda tags: normal_filter("", "||".join(tags))),
    st.sampled_from(TAGS).map(lambda tag: normal_filter("SQL92", f"TAGS <> '{tag}'")),
)


def accepted(*some):
    return {tag for tag in (*TAGS, "other") for each in some if each.accepts({"TAGS": tag})}


def test_equivalent_expressions_have_one_normal_form():
    assert normal_filter("", " b||a ") == normal_filter("TAG", "a || b || a")
    assert normal_filter("SQL92", "") == normal_filter("TAG", "a || *") == EVERYTHING


@given(filters, filters)
def test_a_filter_accepts_all_that_it_covers(one, other):
    assert not one.covers(other) or accepted(other) <= accepted(one)


@given(st.lists(filters, unique=True, min_size=1))
def test_an_added_filter_only_widens(stated):
    widened = with_filter(stated[1:], stated[0])
    assert accepted(*widest(widened)) == accepted(*stated)
