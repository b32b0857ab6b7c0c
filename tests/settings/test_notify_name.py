"""A subclass or a pickle of `Settings` may be older than the setting `notify`, and keeps its meaning."""

import pickle

import pytest
from pydantic_settings import BaseSettings

from mesh_storage import MeshStorage, Settings
from tests.features.messaging import test_notify
from tests.features.messaging.test_notify import has_thread
from tests.support.helpers import message
from tests.support.processes import eventually

url = test_notify.url


def test_settings_subclass_keeps_its_own_meaning_of_the_name(url, monkeypatch):
    class WithField(Settings, env_prefix="APP_"):
        notify: list[str]

    class WithMethod(Settings):
        def notify(self):
            return "called"

    monkeypatch.setenv("APP_NOTIFY", '["mail"]')
    assert (WithField().notify, WithMethod().notify()) == (["mail"], "called")
    for subclass in (WithField, WithMethod):
        with MeshStorage.open(settings=subclass(url=url)) as storage:
            storage.messages.send(message(1))
            assert eventually(lambda: not has_thread())


@pytest.mark.filterwarnings("ignore:Field name .* shadows")
@pytest.mark.parametrize("base", [object, BaseSettings])
def test_settings_subclass_keeps_the_field_of_its_mixin(base):
    class Alerts(base):
        notify: str = "operators"

    class Combined(Settings, Alerts):
        pass

    assert (Combined().notify, Combined(notify="everyone").notify) == ("operators", "everyone")


def test_settings_subclass_keeps_the_name_from_its_second_base():
    class Database(Settings):
        pass

    class Mail(Settings):
        notify: str = "operators"

    class Constants:
        notify = "everyone"

    class WithMail(Database, Mail):
        pass

    class WithConstants(Constants, Database):
        pass

    assert (WithMail().notify, WithConstants().notify) == ("operators", "everyone")


def test_settings_pickled_without_the_field_get_its_default():
    earlier = Settings()
    del vars(earlier)["notify"]
    assert pickle.loads(pickle.dumps(earlier)) == Settings()  # noqa: S301 - the test's own data
